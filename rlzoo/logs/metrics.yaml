# The columns of metrics.csv that rlzoo writes. `python docs/generate.py` writes
# docs/reference/metrics.md from this file. In a name, `...` and words in capitals stand for any
# text. Links are relative to docs/.

# The charts, in the order in which they are shown. Values are multiplied by `scale` to get `unit`.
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

# A column that matches one of these names counts as built in, even if the user's code logs it, and
# so gets no chart of its own.
reserved: [agent/..., fate/..., logprob_gap/..., reward/..., source/..., time/..., tools/...]

# Remarks that apply to a whole section of the reference, by the section's heading.
notes:
  Tools and agents: >-
    These are means over the [episodes](agents.md) of a step. A run with an agent has the columns
    `tools/...` too.
  Time of the step, in seconds: >-
    In `ledger.csv`, and in `metrics.csv` of `algo=sft`, these columns are totals since the start of
    the run.
  Cost: >-
    These columns of `metrics.csv` and `ledger.csv` are totals since the start of the run, over all
    resumes and ranks. Steps that a resume repeats count once.

# The metrics, by the heading of their table. `curves` says how a column is plotted: in which chart
# (`panel`), with which `label`, and at which `position` among that chart's curves. A {} in a label
# is replaced by the text that the name's first word in capitals stands for. `omit` names a column
# that matches the name but is not plotted.
sections:
  Progress and validation:
    - names: [rollout_step, epoch]
      meaning: >-
        rollout steps count from 1, and epochs from 0. Step 0 is the validation before training,
        which `algo=sft` lacks
    - names: [val/avg_at_K]
      meaning: accuracy on validation questions, with K responses to each
      curves:
        val/avg_at_K: {panel: Accuracy, label: "validation, k = {}", position: 1}
    - names: [val/pass_at_K]
      meaning: >-
        estimated fraction of questions with a correct response among K, for K = 1, 2, 4, ... and
        `datamodule.val_responses`
      curves:
        val/pass_at_K: {panel: pass@k, label: "validation, k = {}", omit: val/pass_at_1}
    - names: [val/stderr]
      meaning: >-
        standard error of `val/avg_at_K` over questions, or of `val/reward` if the reward gives no
        correctness labels
    - names: [val/reward, val/reward/PART]
      meaning: >-
        mean reward, and the unweighted mean of each [reward function](rewards.md#set-the-correctness-threshold)
        if there are several
      curves:
        val/reward: {panel: Reward, label: validation, position: 1}
        val/reward/PART: {panel: Parts of the reward in validation, label: "{}"}
    - names: [val/agreement]
      meaning: >-
        with [`reward=majority_vote`](rewards.md#train-without-reference-answers): fraction of responses
        that give the majority answer, on questions without a reference answer
      curves:
        val/agreement: {panel: Reward, label: agreement in validation, position: 2}
    - names: [val/length]
      meaning: mean length of the responses, in tokens
      curves:
        val/length: {panel: Response length, label: validation, position: 1}
    - names: [val/unverifiable]
      meaning: fraction of responses without a reward, which `val/reward` leaves out
      curves:
        val/unverifiable: {panel: No score in validation, label: unverifiable, position: 1}
    - names: [val/ungraded]
      meaning: >-
        fraction of responses that accuracies [leave out](evaluation.md#responses-without-a-score)
        because a judge, server or environment failed, or the reference answer is unusable
      curves:
        val/ungraded: {panel: No score in validation, label: ungraded, position: 2}
    - names: [val/task/TASK]
      meaning: accuracy on each [generated task](tasks.md), if there are several
      curves:
        val/task/TASK: {panel: Validation by task, label: "{}"}
    - names: [val/source/NAME/...]
      meaning: >-
        validation metrics of each source of a
        [dataset mixture](data.md#log-metrics-for-each-dataset), and its fraction of the validation's
        responses and tokens
      curves:
        val/source/NAME/avg_at_K: {panel: Validation accuracy by source, label: "{}"}
        val/source/NAME/reward: {panel: Reward by source, label: "{}, validation", position: 2}
    - names: [val/SUITE/...]
      meaning: >-
        validation metrics of each [benchmark](evaluation.md#validate-during-training) in `eval=`
    - names: [val/restarted, val/reward_restarted]
      meaning: >-
        1 in the extra validation after a resume that [changed the
        meaning](resuming.md#change-the-reward-or-the-validation) of all scores, or only of the reward. This row
        has the checkpoint's `rollout_step`
    - names: [val/loss]
      meaning: loss on held-out examples (`algo=sft`)
      curves:
        val/loss: {panel: Loss, label: validation, position: 2}

  Responses:
    - names: [reward, reward/PART]
      meaning: >-
        mean reward without unverifiable responses, and the unweighted mean of each reward function and of each
        extra value that a reward function of TRL, verl or OpenRLHF logs, or that an agent returns
      curves:
        reward: {panel: Reward, label: training, position: 2}
        reward/PART: {panel: Parts of the reward, label: "{}", omit: reward/failed}
    - names: [reward/failed, reward/PART/failed]
      meaning: >-
        fraction of responses on which a reward function raised an error, timed out or returned an
        invalid value
    - names: [accept_rate]
      meaning: >-
        fraction of correct responses, without [ungraded ones](evaluation.md#responses-without-a-score)
      curves:
        accept_rate: {panel: Accuracy, label: training, position: 2}
    - names: [unverifiable]
      meaning: fraction of responses that could not be scored
      curves:
        unverifiable: {panel: No training signal, label: unverifiable responses, position: 4}
    - names: [unverifiable/gold]
      meaning: fraction of responses whose reference answer cannot be parsed
    - names: [truncated]
      meaning: fraction of responses that reached the length limit
      curves:
        truncated: {panel: No training signal, label: truncated responses, position: 3}
    - names: [stopped_in_thought]
      meaning: with stop strings, the fraction of responses that one of them ended inside a thought
    - names: [length/mean, length/max]
      meaning: length in tokens
      curves:
        length/mean: {panel: Response length, label: training, position: 2}
        length/max: {panel: Longest response, label: Longest response}
    - names: [num_rollouts, num_groups]
      meaning: number of responses, and number of prompts that got a response
    - names: [budget/min, budget/mean, budget/max]
      meaning: rollouts per prompt, excluding prompts that got none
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
        for each source of a [dataset mixture](data.md#mix-several-datasets): mean reward, accuracy, mean length, and the
        source's fraction of the step's responses and tokens
      curves:
        source/NAME/accept_rate: {panel: Training accuracy by source, label: "{}"}
        source/NAME/reward: {panel: Reward by source, label: "{}", position: 1}
        source/NAME/length: {panel: Response length by source, label: "{}"}
        source/NAME/response_share: {panel: Responses by source, label: "{}"}
        source/NAME/token_share: {panel: Tokens by source, label: "{}"}
    - names: [rounds]
      meaning: number of generation rounds in the step
    - names: [degenerate_groups]
      meaning: >-
        fraction of groups whose rewards are all equal. By default, GRPO learns nothing from them
      curves:
        degenerate_groups:
          {panel: No training signal, label: groups with equal rewards, position: 2}
    - names: [shaped/reward, shaped/degenerate_groups]
      meaning: >-
        `reward` and `degenerate_groups` for the rewards that the advantages are computed from, if
        the algorithm shapes rewards or has `extend_rollouts`
    - names: [added/num_rollouts, added/reward, added/accept_rate, added/length, added/truncated]
      meaning: >-
        the responses that [`extend_rollouts`](extending.md#ask-for-more-responses) generated in this
        step, trained or not. `reward` and `accept_rate` leave them out
    - names: [given/num_rollouts, given/reward, given/accept_rate, given/length, given/truncated]
      meaning: the same metrics for the responses that `extend_rollouts` passed to `from_responses`
    - names: [single_groups]
      meaning: fraction of groups with a single response
    - names: [wasted_tokens]
      meaning: fraction of tokens in responses that did not train or had an advantage of 0
      curves:
        wasted_tokens: {panel: No training signal, label: tokens without advantage, position: 1}
    - names: [near_ties]
      meaning: >-
        number of sampled tokens that a rounding error could have changed. It is always 0 with vLLM,
        which does not count them
    - names: [pilot/accept_rate]
      meaning: fraction of pilot rollouts that are correct
      curves:
        pilot/accept_rate: {panel: Accuracy, label: pilots, position: 3}
    - names: [plan/rank_correlation]
      meaning: >-
        rank correlation between the pass rates that the sampler predicted and the observed ones.
        Near 0, the predictions are outdated or noise
    - names: [plan/filled]
      meaning: >-
        with `sampler.oversample=true`: the number of mixed groups generated, divided by the number
        needed. Below 1, the step trains on fewer groups. Above 1, the surplus groups are not trained on
    - names: [plan/gain]
      meaning: >-
        factor by which `sampler=auto` estimates that it saves tokens, over about the last 20 steps.
        At 2, the chosen prompts give the same progress as random ones with half the tokens
        ([formulas.md](formulas.md) 9.6)
      curves:
        plan/gain: {panel: Gain from the choice of prompts, label: estimate}
    - names: [partial/unfinished, partial/waiting]
      meaning: >-
        with [partial rollouts](asynchronous.md): number of responses that continue in the next
        step, and number of finished responses that wait for their group
    - names: [partial/old_tokens]
      meaning: fraction of the step's tokens that were sampled with older weights
    - names: [partial/mean_age, partial/max_age]
      meaning: staleness, in optimizer steps since a token was sampled
    - names: [staleness/old_tokens, staleness/mean_age, staleness/max_age]
      meaning: >-
        with [`max_staleness`](asynchronous.md): fraction of the step's tokens that were sampled with
        older weights, and their staleness in optimizer steps
    - names: [curriculum/level]
      meaning: highest [level of difficulty](tasks.md#use-curriculum-learning) that the run trains on. Levels that are texts are numbered from 0

  Tools and agents:
    - names: [tools/turns]
      meaning: number of policy turns; with an agent, the number of times it called the policy
      curves:
        tools/turns: {panel: Turns and calls, label: turns, position: 1}
    - names: [tools/calls]
      meaning: >-
        tool calls. Calls in the last turn allowed by `environment.max_turns` are neither run nor counted
      curves:
        tools/calls: {panel: Turns and calls, label: calls, position: 2}
    - names: [tools/invalid_calls]
      meaning: calls that cannot be parsed, have an invalid argument or name an unknown tool
      curves:
        tools/invalid_calls: {panel: Turns and calls, label: invalid calls, position: 3}
    - names: [tools/errors]
      meaning: calls that raised an exception, except outages
      curves:
        tools/errors: {panel: Turns and calls, label: errors of tools, position: 4}
    - names: [tools/failed]
      meaning: fraction of responses whose environment failed
    - names: [tools/tokens]
      meaning: >-
        tokens of the tool results and of the chat template around them. `length/mean` counts only
        the tokens that the policy generated
    - names: [tools/seconds]
      meaning: time spent in tools; with an agent, its own time
      curves:
        tools/seconds: {panel: Time in tools, label: mean}
    - names: [agent/sequences]
      meaning: >-
        sequences of an episode: 1 if each call extends the one before. A value near `tools/turns`
        means that calls do not [continue each other](agents.md#loss-masking-in-multi-turn-episodes), which makes training
        more expensive
    - names: [agent/errors]
      meaning: >-
        fraction of episodes that ended with an exception, without those that count in
        `tools/failed` and those whose exception comes from a limit
      curves:
        agent/errors: {panel: Aborted episodes, label: errors, position: 1}
    - names: [agent/limit_reached]
      meaning: >-
        fraction of episodes that reached a limit, including those that the agent still scored
        (`environment.score_at_turn_limit`)
      curves:
        agent/limit_reached: {panel: Aborted episodes, label: at a limit, position: 2}
    - names: [agent/out_of_context]
      meaning: fraction of episodes that ran out of context. They also count in `truncated`
    - names: [agent/refused_calls]
      meaning: requests that got an error, for example because the context was too long
    - names: [agent/retries]
      meaning: requests that a client sent again

  Updates:
    - names: [loss]
      meaning: >-
        loss, with all its terms; [near 0 under GRPO](troubleshooting.md#the-policy-does-not-learn)
      curves:
        loss: {panel: Loss, label: training, position: 1}
    - names: [entropy]
      meaning: >-
        entropy of the policy. For [responses without a gradient](output.md#responses-without-a-gradient), it
        is estimated from the engine's log-probs; replayed responses without a gradient are excluded
      curves:
        entropy: {panel: Entropy, label: policy}
    - names: [approx_kl]
      meaning: >-
        KL divergence between the old policy and the policy in training, estimated from the
        probability ratios of responses with a gradient. GSPO has one ratio per response, which
        gives smaller values. The old policy is the trainer's at the
        start of the rollout step, or the engine's (`algo.old_logprobs`)
      curves:
        approx_kl: {panel: KL, label: within a rollout step, position: 1}
    - names: [step_kl, step_entropy]
      meaning: >-
        KL divergence between the policy before and after a rollout step, and the entropy before the
        step. rlzoo [measures](choosing.md#let-the-run-find-a-learning-rate) both on a few responses, in some
        steps
      curves:
        step_kl: {panel: KL, label: of a whole rollout step, position: 3}
    - names: [ref_kl]
      meaning: >-
        KL divergence to the reference model
      curves:
        ref_kl: {panel: KL, label: to the initial model, position: 2}
    - names: [clip_fraction, clip_fraction/low, clip_fraction/high]
      meaning: >-
        fraction of tokens that the loss clips at either end of the clip range, at
        `algo.clip_low`, and at `algo.clip_high`. Only responses with a gradient count. With DPPO, `clip_fraction` is the
        fraction of masked tokens
      curves:
        clip_fraction/high: {panel: Clipped, label: above, position: 1}
        clip_fraction/low: {panel: Clipped, label: below, position: 2}
        clip_fraction: {panel: Clipped, label: both, position: 3}
    - names: [divergence]
      meaning: divergence from the teacher (`algo.divergence`)
    - names: [dpo/chosen_log_ratio, dpo/rejected_log_ratio]
      meaning: >-
        Iterative DPO: log-ratio of policy to reference, summed over the tokens of the chosen and of
        the rejected response
    - names: [dpo/accuracy, dpo/margin]
      meaning: >-
        fraction of pairs whose chosen log-ratio is higher, and the difference of the log-ratios
        times `algo.beta`
    - names: [value/loss, value/mean, value/clip_fraction]
      meaning: >-
        PPO's critic: its loss, its mean prediction, and the fraction of tokens whose value is clipped
    - names: [grad_norm, grad_norm/critic]
      meaning: gradient norm before clipping, averaged over the updates that were not skipped
      curves:
        grad_norm: {panel: Gradient norm, label: policy, position: 1}
        grad_norm/critic: {panel: Gradient norm, label: critic, position: 2}
    - names: [lr]
      meaning: learning rate of the last update
    - names: [policy_version]
      meaning: >-
        number of optimizer steps made before the step's newest tokens were generated
    - names: [logprob_gap/mean, logprob_gap/p99, logprob_gap/max]
      meaning: >-
        absolute [difference](engines.md#fix-a-log-prob-mismatch) between the
        trainer's and the engine's log-prob of a token. After the first step, rlzoo makes no extra
        forward pass for this, so some responses may be left out
      curves:
        logprob_gap/mean: {panel: Log-prob mismatch of engine and trainer, label: mean, position: 1}
        logprob_gap/p99: {panel: Log-prob mismatch of engine and trainer, label: p99, position: 2}
    - names: [logprob_gap/far, logprob_gap/not_finite]
      meaning: fraction of these differences above 0.1, and number of those that are NaN or infinite
    - names: [routing/differing]
      meaning: >-
        with [`algo.routing_replay`](engines.md#use-routing-replay-for-moe-models): the fraction of
        choices, one for each token and layer with a router, in which the trainer would have selected
        different experts from the engine. It covers the step's scoring and training passes
    - names: [lag/...]
      meaning: >-
        with `pipeline=one_step`: `lag/updates` counts the optimizer steps between generation and
        training. If there were any, `lag/logprob_gap/...` replaces `logprob_gap/...`

  Time of the step, in seconds:
    - names: [time/sampling/STREAM]
      meaning: generation
    - names: [time/verifying/STREAM]
      meaning: >-
        waiting for rewards after generation has ended. Scoring that overlaps with generation does
        not count
    - names: [time/sampling, time/verifying]
      meaning: >-
        only in run directories of early versions: the two columns above, summed over streams
    - names: [time/gathering/STREAM]
      meaning: exchanging responses between ranks, including the wait for the slowest rank
    - names: [time/scoring]
      meaning: computing advantages, and log-probs of the policy and the reference model, but not rewards
    - names: [time/extending]
      meaning: the algorithm's `extend_rollouts`, without the generation and rewards that it asks for
    - names: [time/teacher]
      meaning: computing a teacher's log-probs
    - names: [time/training]
      meaning: updates
    - names: [time/policy_change]
      meaning: measuring `step_kl`
    - names: [time/logprob_check]
      meaning: in the first rollout step, testing whether the engine samples from the policy
    - names: [time/rehearsal]
      meaning: >-
        on a GPU, [testing](memory.md#recover-from-running-out-of-memory) before the first step whether the
        largest microbatch fits
    - names: [time/planning]
      meaning: allocating rollouts to prompts, including GVM's gradient norms
    - names: [time/weight_sync, time/engine_start]
      meaning: copying new weights to the engine; starting the engine
    - names: [time/offload]
      meaning: offloading the trainer to [CPU memory](memory.md#offload-the-trainer-to-the-cpu) and back
    - names: [time/checkpointing, time/validating, time/other]
      meaning: >-
        saving checkpoints after the previous step; computing `val/loss` (`algo=sft`); everything
        else
    - names: [time/waiting/ahead]
      meaning: >-
        with `pipeline=one_step`, waiting after the updates until the next step's responses are
        complete
    - names: [time/idle_share]
      meaning: >-
        fraction of the rollout step in which neither engine nor trainer worked, because the step
        waited for tools, agents or rewards. [`max_staleness`](asynchronous.md) lowers it
    - names: [time/seconds]
      meaning: seconds since the start of the run, summed over resumes
    - names: [time/tokens_per_second]
      meaning: generation throughput, as generated tokens divided by the slowest rank's generation time
      curves:
        time/tokens_per_second: {panel: Speed, label: sampling}
    - names: [time/training_tflops]
      meaning: >-
        TFLOP/s of each device during updates, without padding and recomputation. Missing if rlzoo
        cannot count the operations, as for MoE models
    - names: [time/mfu]
      meaning: >-
        `time/training_tflops` divided by `callbacks.rollout_log.peak_tflops`. In half precision on
        a known GPU, that peak defaults to the data sheet's

  Cost:
    - names: [responses, tokens]
      meaning: >-
        responses and tokens generated for training (streams `train`, `pilot` and `added`), including those
        that did not train. `limits.max_responses` and `limits.max_tokens` apply to these counts
    - names: [responses/STREAM, tokens/STREAM]
      meaning: >-
        responses and tokens of each stream: `train`, `pilot`, `val`, `ahead` (generated for
        later steps, with `max_staleness` or `pipeline=one_step`), `added` and `given` (generated and
        brought in by [`extend_rollouts`](extending.md#ask-for-more-responses)), `stored` ([experience
        replay](extending.md#replay-earlier-responses)) and `replay` (read with `replay=`). Responses move
        from `pilot` and `ahead` to `train` when a step uses them
    - names: [tokens/discarded]
      meaning: >-
        with `max_staleness`, tokens of groups that were unfinished at a checkpoint and were
        regenerated after resuming, and tokens that the engine generated beyond a stop string. In any
        run, it also counts the tokens of a step that was not trained on because of an error
    - names: [decoding_steps]
      meaning: >-
        sequential decoding steps for training and pilot rollouts. Each generation round adds the new tokens
        of its longest response. An engine that cannot decode all responses at once needs more steps
    - names: [rescored_responses]
      meaning: >-
        responses that a [reward of whole groups](rewards.md#compare-the-responses-of-a-group) scored again because their
        group had changed
    - names: [reread_tokens]
      meaning: >-
        with partial rollouts: tokens of prompts and unfinished responses that the engine read again
    - names: [read_tokens/STREAM]
      meaning: tokens in responses that the policy only read, such as tool results and prefixes
    - names: [updates]
      meaning: optimizer steps, without skipped ones
    - names: [skipped/REASON]
      meaning: >-
        optimizer steps skipped because the gradient was 0 (`empty`), or NaN or infinite
        (`non_finite`)
    - names: [fate/credit, fate/no_credit, fate/filtered]
      meaning: >-
        generated tokens of the responses that trained with a nonzero advantage or with a loss that
        uses none (`credit`), that had an advantage of 0 (`no_credit`), or that were excluded from
        training (`filtered`)
    - names: [fate/unfinished]
      meaning: >-
        with partial rollouts: tokens of unfinished groups, which have not trained yet
    - names: [fate/not_returned]
      meaning: generated tokens that `extend_rollouts` did not return, such as those of value estimates
    - names: [out_of_memory]
      meaning: >-
        how often the trainer [ran out of memory](memory.md#recover-from-running-out-of-memory) (OOM) and
        retried. `forward/...` and `backward/...` include the failed attempts
    - names: [hints/too_long]
      meaning: >-
        responses without a teacher's log-probs, because the [hint](distillation.md) made them
        exceed the model's context
    - names: [forward/PHASE, backward/PHASE]
      meaning: >-
        tokens in forward and backward passes of policy, reference and teachers, prompts included.
        In `training`, `scoring` and `policy_change`, a prompt that is computed once for several
        responses counts once. The phase `planning` computes GVM's gradient norms, and makes no
        backward pass with `sampler.norm_of=head`. The phase `extra` has the further passes of an
        algorithm's hooks, such as a separate critic's. The passes of checks are not counted
    - names: [saved/training]
      meaning: >-
        tokens that needed no forward pass, because their response had no advantage or their prompt
        was shared
