# Math verifier: 1 for a correct final answer, 0 for any other.
# The reward is a weighted sum of parts. To add one:
#   '+reward.parts.short={_target_: mine.short, weight: 0.5}'
_target_: rlzoo.rewards.weighted.WeightedReward
verdict: accuracy          # part that decides correctness: accept_rate, avg@k, GVM, RAFT, DPO and filters of
                           # solved groups use it; of a list, the first part that applies to a response
correct_above: null        # for parts that return a number without a verdict: the reward that a correct response exceeds;
                           # null: correct is 1. Without reference answers, other numbers are neither correct nor wrong
whole_text: false          # true: functions of verl read prompt and response, as older copies of verl pass them
truncated: score           # responses at the length limit: score (grade them), wrong (count them as wrong),
                           # drop (exclude them from training; DAPO's overlong filtering)
on_verifier_trouble: stop  # if too many responses cannot be verified: stop, ignore
max_unverifiable: 0.5      # largest share of unverifiable responses or reference answers
parts:
  accuracy:
    _target_: rlzoo.rewards.math.verifier.MathReward
    weight: 1.0            # weight of this part in the sum
    wrong: 0.0             # reward of a wrong answer; -1.0 gives rewards of 1 and -1
    rounded_references: false  # true: an answer may round to a decimal reference answer, as 0.1919 to 0.192
    reads_opened_thought: false  # true: a thought that the prompt opens and that never ends may hold the answer
    num_workers: auto      # worker processes of each rank; auto: available cores / processes, 1 to 16.
                           # An answer takes about 2 ms
    seconds_per_answer: 2.0  # processor time limit; up to four times as long in wall time on a busy machine
    memory_mb: 1024        # MiB by which a worker may grow; parsing takes up to 130
    max_answer_chars: 20000  # longest answer; of a longer response without a box, the end is graded
    recycle_after: 20000   # answers after which a worker is replaced, because sympy's caches grow
    processes: ${trainer.devices}  # ranks on each machine, which share its cores
