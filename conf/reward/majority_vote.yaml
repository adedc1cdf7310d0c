# 1 for the answer that most responses to a question give (TTRL, arXiv:2504.16084).
# Training needs no reference answers; a validation grades by them.
defaults:
  - math
  - _self_
verdict: vote              # in training, a response is correct if it agrees with the majority
parts:
  accuracy: null           # the vote has its own math verifier
  vote:
    _target_: rlzoo.rewards.math.majority_vote.MajorityVote
    weight: 1.0            # in the sum
    wrong: 0.0             # reward of any other answer
    num_workers: auto      # of the verifier; math.yaml explains this and the following settings
    seconds_per_answer: 2.0
    memory_mb: 1024
    max_answer_chars: 20000
    recycle_after: 20000
    processes: ${trainer.devices}
