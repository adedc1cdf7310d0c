# The columns of metrics.csv that rlzoo writes. `python -m tests.helpers.documented` writes the
# tables of docs/output.md from this file. In a name, `...` and words in capitals stand for any text.

# The charts, in the order in which one reads them. Values times `scale` have the unit.
panels:
  Accuracy: {unit: "%", scale: 100}
  Reward: {unit: ""}
  Response length: {unit: tokens}
  Validation accuracy by source: {unit: "%", scale: 100}
  Training accuracy by source: {unit: "%", scale: 100}
  Reward by source: {unit: ""}
  Response length by source: {unit: tokens}
  Responses by source: {unit: "%", scale: 100}
  Tokens by source: {unit: "%", scale: 100}
  pass@k: {unit: "%", scale: 100}
  Validation by task: {unit: "%", scale: 100}
  Parts of the reward: {unit: ""}
  Parts of the reward in validation: {unit: ""}
  Longest response: {unit: tokens}
  Loss: {unit: nats per token}
  Entropy: {unit: nats per token}
  KL: {unit: nats per token}
  No training signal: {unit: "%", scale: 100}
  No score in validation: {unit: "%", scale: 100}
  Clipped: {unit: "% of tokens", scale: 100}
  Gradient norm: {unit: ""}
  Log-prob mismatch of engine and trainer: {unit: nats per token}
  Responses per prompt: {unit: ""}
  Gain from the choice of prompts: {unit: times fewer tokens}
  Turns and calls: {unit: per response}
  Time in tools: {unit: seconds per response}
  Aborted episodes: {unit: "%", scale: 100}
  Speed: {unit: tokens per second}

# Other columns with such names get no chart of their own, whoever has written them.
reserved: [fate/..., logprob_gap/..., reward/..., source/..., time/...]

# The metrics, by the heading of their table. `curves` says where a column is drawn: its panel, its
# label, in which {} is the first word in capitals, and its position among the panel's curves.
# `omit` is a column that is not drawn although the name stands for it.
sections:
  Progress and validation:
    - names: [rollout_step, epoch]
      meaning: >-
        number of the rollout step, from 1, and of its epoch; row 0 is the validation before
        training
    - names: [val/avg_at_K]
      meaning: accuracy on validation questions, with K responses to each
      curves:
        val/avg_at_K: {panel: Accuracy, label: "validation, k = {}", position: 1}
    - names: [val/pass_at_K]
      meaning: share of the questions with at least one correct response among K
      curves:
        val/pass_at_K: {panel: pass@k, label: "validation, k = {}", omit: val/pass_at_1}
    - names: [val/stderr]
      meaning: >-
        standard error of `val/avg_at_K`, or of `val/reward` if no response is called correct, over
        questions
    - names: [val/reward, val/reward/PART]
      meaning: mean reward, and that of each part if there are several
      curves:
        val/reward: {panel: Reward, label: validation, position: 1}
        val/reward/PART: {panel: Parts of the reward in validation, label: "{}"}
    - names: [val/length]
      meaning: mean length of the responses, in tokens
      curves:
        val/length: {panel: Response length, label: validation, position: 1}
    - names: [val/unverifiable, val/ungraded]
      meaning: >-
        share of the responses that `val/reward` leaves out, and of those that accuracies [leave
        out](evaluation.md#responses-without-a-score)
      curves:
        val/unverifiable: {panel: No score in validation, label: unverifiable, position: 1}
        val/ungraded: {panel: No score in validation, label: ungraded, position: 2}
    - names: [val/task/TASK]
      meaning: accuracy on each generated task
      curves:
        val/task/TASK: {panel: Validation by task, label: "{}"}
    - names: [val/source/NAME/...]
      meaning: >-
        the same for each source of a [mixture](mixtures.md#metrics-and-the-best-checkpoint), with
        its `response_share` and `token_share`
      curves:
        val/source/NAME/avg_at_K: {panel: Validation accuracy by source, label: "{}"}
        val/source/NAME/reward: {panel: Reward by source, label: "{}, validation", position: 2}
    - names: [val/SUITE/...]
      meaning: >-
        the same for each benchmark of `eval=`
        ([evaluation.md](evaluation.md#validation-during-training))
    - names: [val/restarted, val/reward_restarted]
      meaning: >-
        1 in the first row after a resume that [changed what the scores
        mean](resuming.md#scores-after-a-change): all of them, or only the reward. This row repeats
        the `rollout_step` of the checkpoint
    - names: [val/loss]
      meaning: loss on held-out examples (`algo=sft`)
      curves:
        val/loss: {panel: Loss, label: validation, position: 2}

  Responses:
    - names: [reward, reward/PART, reward/failed, reward/PART/failed]
      meaning: >-
        mean reward, and that of each part; share of the responses for which the function failed
      curves:
        reward: {panel: Reward, label: training, position: 2}
        reward/PART: {panel: Parts of the reward, label: "{}", omit: reward/failed}
    - names: [accept_rate]
      meaning: share of correct responses
      curves:
        accept_rate: {panel: Accuracy, label: training, position: 2}
    - names: [unverifiable, unverifiable/gold]
      meaning: >-
        share of the responses whose reward does not count, and of those whose reference answer
        cannot be read
      curves:
        unverifiable: {panel: No training signal, label: unverifiable responses, position: 4}
    - names: [truncated]
      meaning: share of the responses that reached the length limit
      curves:
        truncated: {panel: No training signal, label: truncated responses, position: 3}
    - names: [length/mean, length/max]
      meaning: length in tokens
      curves:
        length/mean: {panel: Response length, label: training, position: 2}
        length/max: {panel: Longest response, label: Longest response}
    - names: [num_rollouts, num_groups, budget/min, budget/mean, budget/max]
      meaning: >-
        number of responses; number of prompts that got a response; responses per such prompt.
        Prompts that got none are in `budgets/`, and the terminal counts them
      curves:
        budget/max: {panel: Responses per prompt, label: maximum, position: 1}
        budget/mean: {panel: Responses per prompt, label: mean, position: 2}
        budget/min: {panel: Responses per prompt, label: minimum, position: 3}
    - names:
        - source/NAME/reward
        - source/NAME/accept_rate
        - source/NAME/length
        - source/NAME/response_share
        - source/NAME/token_share
      meaning: >-
        of each source of a [mixture](mixtures.md): mean reward, share of correct responses, mean
        length; its share of the step's responses and tokens
      curves:
        source/NAME/accept_rate: {panel: Training accuracy by source, label: "{}"}
        source/NAME/reward: {panel: Reward by source, label: "{}", position: 1}
        source/NAME/length: {panel: Response length by source, label: "{}"}
        source/NAME/response_share: {panel: Responses by source, label: "{}"}
        source/NAME/token_share: {panel: Tokens by source, label: "{}"}
    - names: [rounds]
      meaning: generation rounds of the step
    - names: [degenerate_groups, single_groups]
      meaning: >-
        share of the prompts whose responses all have the same reward, which train nothing under
        GRPO; share with a single response
      curves:
        degenerate_groups:
          {panel: No training signal, label: groups with equal rewards, position: 2}
    - names: [wasted_tokens]
      meaning: share of the tokens that did not train or had an advantage of 0
      curves:
        wasted_tokens: {panel: No training signal, label: tokens without advantage, position: 1}
    - names: [near_ties]
      meaning: tokens that rounding may have decided (`engine=transformers`)
    - names: [pilot/accept_rate]
      meaning: share of correct pilots
      curves:
        pilot/accept_rate: {panel: Accuracy, label: pilots, position: 3}
    - names: [plan/rank_correlation]
      meaning: >-
        rank correlation between the accept rates that the sampler predicted and those observed.
        Near 0, budgets are outdated or their estimates are noise
    - names: [plan/gain]
      meaning: >-
        with `sampler=auto`: how many times fewer tokens the same progress takes with the chosen
        prompts than with all, estimated from about 20 steps ([formulas.md](formulas.md) 9.6)
      curves:
        plan/gain: {panel: Gain from the choice of prompts, label: estimate}
    - names: [partial/unfinished, partial/waiting]
      meaning: >-
        with [partial rollouts](long_responses.md): responses that go on in the next step; those
        that have ended and wait for their group
    - names: [partial/old_tokens, partial/mean_age, partial/max_age]
      meaning: >-
        share of the step's tokens that older weights have sampled; optimizer steps since a token
        was sampled, mean and maximum
    - names: [curriculum/level]
      meaning: highest level that is trained on
    - names: [tools/...]
      meaning: >-
        [tools.md](tools.md#output)
      curves:
        tools/turns: {panel: Turns and calls, label: turns, position: 1}
        tools/calls: {panel: Turns and calls, label: calls, position: 2}
        tools/invalid_calls: {panel: Turns and calls, label: invalid calls, position: 3}
        tools/errors: {panel: Turns and calls, label: errors of tools, position: 4}
        tools/seconds: {panel: Time in tools, label: mean}
    - names: [agent/...]
      meaning: >-
        [agents.md](agents.md#output)
      curves:
        agent/errors: {panel: Aborted episodes, label: errors, position: 1}
        agent/limit_reached: {panel: Aborted episodes, label: at a limit, position: 2}

  Updates:
    - names: [loss]
      meaning: >-
        loss, with all penalties; [near 0 under GRPO](troubleshooting.md#the-policy-does-not-learn)
      curves:
        loss: {panel: Loss, label: training, position: 1}
    - names: [entropy]
      meaning: >-
        entropy of the policy at the tokens that train; estimated for [responses without a
        gradient](#responses-without-a-gradient)
      curves:
        entropy: {panel: Entropy, label: policy}
    - names: [approx_kl]
      meaning: >-
        KL divergence between the policy that generated and the policy in training, at tokens with a
        gradient
      curves:
        approx_kl: {panel: KL, label: within a rollout step, position: 1}
    - names: [step_kl, step_entropy]
      meaning: >-
        KL divergence between the policy before and after a rollout step, and its entropy before,
        on a few responses; only in [measured steps](choosing.md#automatic-learning-rate)
      curves:
        step_kl: {panel: KL, label: of a whole rollout step, position: 3}
    - names: [ref_kl]
      meaning: KL divergence to the initial policy
      curves:
        ref_kl: {panel: KL, label: to the initial model, position: 2}
    - names: [clip_fraction, clip_fraction/low, clip_fraction/high]
      meaning: >-
        share of the tokens with a gradient whose probability ratio is clipped, and of those at each
        side
      curves:
        clip_fraction/high: {panel: Clipped, label: above, position: 1}
        clip_fraction/low: {panel: Clipped, label: below, position: 2}
        clip_fraction: {panel: Clipped, label: both, position: 3}
    - names: [divergence]
      meaning: divergence from the teacher (`algo.divergence`)
    - names: [dpo/accuracy, dpo/margin, dpo/chosen_log_ratio, dpo/rejected_log_ratio]
      meaning: >-
        Iterative DPO: share of pairs with the better response ahead; difference of both log-ratios
        to the reference; each of them
    - names: [value/loss, value/mean, value/clip_fraction]
      meaning: the critic of PPO
    - names: [grad_norm, grad_norm/critic]
      meaning: gradient norm before clipping, mean over the updates
      curves:
        grad_norm: {panel: Gradient norm, label: policy, position: 1}
        grad_norm/critic: {panel: Gradient norm, label: critic, position: 2}
    - names: [lr]
      meaning: learning rate of the last update
    - names: [policy_version]
      meaning: optimizer steps that the generating policy had been trained with
    - names:
        - logprob_gap/mean
        - logprob_gap/p99
        - logprob_gap/max
        - logprob_gap/far
        - logprob_gap/not_finite
      meaning: >-
        [difference](engines.md#log-prob-mismatch-between-engine-and-trainer) between the log-probs
        of trainer and engine: mean, 99th percentile, maximum, share above 0.1, number without a
        finite one. After the first step, at tokens with a gradient
      curves:
        logprob_gap/mean: {panel: Log-prob mismatch of engine and trainer, label: mean, position: 1}
        logprob_gap/p99: {panel: Log-prob mismatch of engine and trainer, label: p99, position: 2}
    - names: [lag/...]
      meaning: >-
        the same with `pipeline=one_step`, where the weights have changed since generation;
        `lag/updates` is the number of updates between them

  Time of the step, in seconds:
    - names: [time/sampling/STREAM]
      meaning: generation. A stream is `train`, `pilot` or `val`
    - names: [time/verifying/STREAM]
      meaning: >-
        wait for the reward after the last response: responses are scored while others are generated
    - names: [time/sampling, time/verifying]
      meaning: the same two times, in runs that do not record them by stream
    - names: [time/gathering/STREAM]
      meaning: exchange of responses between ranks, which includes waiting for the slowest
    - names: [time/scoring, time/teacher]
      meaning: log-probs of policy and reference; those of a teacher
    - names: [time/training]
      meaning: updates
    - names: [time/policy_change]
      meaning: the passes for `step_kl`
    - names: [time/rehearsal]
      meaning: on a GPU, the [rehearsal](scale.md#running-out-of-memory) of the largest update
    - names: [time/planning]
      meaning: the sampler's choice of budgets, with GVM's gradient norms
    - names: [time/weight_sync, time/engine_start]
      meaning: copying new weights to the engine; starting the engine
    - names: [time/offload]
      meaning: moving the trainer to [host memory](scale.md#the-trainer-in-host-memory) and back
    - names: [time/checkpointing, time/validating, time/other]
      meaning: checkpoints; validation loss (`algo=sft`); everything else
    - names: [time/waiting/ahead]
      meaning: with `pipeline=one_step`, wait for responses that are generated during training
    - names: [time/seconds]
      meaning: seconds since the start of the run, summed over resumes
    - names: [time/tokens_per_second]
      meaning: training tokens over the generation time of the slowest rank
      curves:
        time/tokens_per_second: {panel: Speed, label: sampling}
    - names: [time/training_tflops, time/mfu]
      meaning: >-
        useful TFLOP/s of each device in training; their share of the GPU's peak in half precision,
        or of `callbacks.rollout_log.peak_tflops`. Useful is one forward and one backward pass over
        real tokens, with half of attention and the output layer only at response tokens. Unknown
        for models with experts or sliding windows

  Cost:
    - names: [responses, tokens]
      meaning: >-
        responses and tokens generated for training, including pilots and responses that did not
        train. `limits.max_responses` and `limits.max_tokens` apply to these counts
    - names: [responses/STREAM, tokens/STREAM]
      meaning: >-
        for each stream: `train`, `pilot`, `val`, `ahead` for responses that are generated but
        not yet used, and `stored` for those that an algorithm trains on again. A pilot moves to
        `train` in the step that trains on it
    - names: [decoding_steps]
      meaning: >-
        sequential decoding steps of training and pilots: the most new tokens of a response, summed
        over generation rounds. An engine that cannot decode all its responses at once needs more
    - names: [rescored_responses]
      meaning: >-
        responses that a reward for whole groups scored again, because their group had changed
    - names: [reread_tokens]
      meaning: >-
        with partial rollouts: tokens of prompts and unfinished responses that the engine read again
    - names: [read_tokens/STREAM]
      meaning: tokens that the policy read from tools
    - names: [updates, skipped/REASON]
      meaning: >-
        optimizer steps, and those that were skipped: `empty` (no gradient) or `non_finite`
    - names: [fate/credit, fate/no_credit, fate/filtered]
      meaning: >-
        training tokens with an advantage, with an advantage of 0, and those that did not train
    - names: [fate/unfinished]
      meaning: >-
        with partial rollouts: tokens of groups that have not ended. At the end of a run, these have
        never trained
    - names: [out_of_memory]
      meaning: >-
        how often the trainer [ran out of memory](scale.md#running-out-of-memory) and repeated its
        work. The tokens of the dropped work count in full
    - names: [hints/too_long]
      meaning: responses that are too long to learn from a [hint](distillation.md)
    - names: [forward/PHASE, backward/PHASE]
      meaning: >-
        tokens in forward and backward passes of the trainer's models, prompts included. In
        `training`, responses that share a prompt count it once
    - names: [saved/training]
      meaning: >-
        tokens that needed no pass, because their response had no advantage or their prompt was
        shared
