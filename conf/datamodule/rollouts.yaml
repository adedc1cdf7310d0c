# Rollout steps: how many prompts, responses and tokens; rlzoo/datamodule.py
_target_: rlzoo.datamodule.RolloutDataModule
seed: ${seed}
prompts_per_epoch: ${sizes.prompts_per_epoch}  # prompts per epoch, among which the sampler allocates rollouts; sizes are set by model=
responses_per_prompt: 8  # mean number of responses to a prompt (the group size); more for hard questions, so that some responses are correct
responses_per_step: ${sizes.responses_per_step}  # rollout batch size: responses of a rollout step, over all processes
refresh_every: null      # how often the sampler reallocates the rollouts per prompt, in rollout steps; null: an epoch, or what the sampler needs
max_prompt_tokens: ${sizes.max_prompt_tokens}  # maximum prompt length in tokens
max_response_tokens: ${sizes.max_response_tokens}  # maximum response length in tokens; longer responses are truncated
max_staleness: 0         # asynchronous (off-policy) training: how many rollout steps beyond the next one are generated ahead; 0: on-policy
partial_rollout_tokens: null  # maximum new tokens per response in one rollout step; a longer response continues in the next step; null: each step waits for all responses
on_too_long: ${sizes.on_too_long}  # what to do with a prompt over the limit: error, or drop (with a count)
on_overlap: auto         # for a training prompt that is also a validation, test or eval= question: drop, warn (keep it), error;
                         # auto: drop, but stop if that is most prompts, and keep them if training uses no reference answers
temperature: 1.0         # sampling temperature
top_p: 1.0               # nucleus sampling: total probability of the tokens to sample from, in (0, 1]; 1 is all
top_k: 0                 # samples from this many of the most probable tokens; 0 is all, or 512 in training if top_p < 1
end_of_turn: template    # template: a response also ends at the chat template's end-of-turn token; eos_token: only at the model's EOS tokens, except in episodes
stop: null               # texts that end a response; null: stop_strings of the model's generation_config.json; []: none
allow_truncated_sampling: false  # true: allow top_p and top_k with stale rollouts, where they bias the gradient
val_responses: 8         # responses per validation prompt, the k of avg@k
val_temperature: null    # temperature of validation; 0 is greedy; null: as in training
val_top_p: null          # top_p of validation; null: as in training
val_top_k: null          # top_k of validation; null: as in training
val_max_response_tokens: null  # maximum response length in validation; null: as in training
offload_trainer: auto    # CPU offloading of optimizer states and unsharded models while the engine generates: true, false; auto: if the run doesn't fit on the GPU otherwise, or if a larger KV cache makes vLLM clearly faster
replay: ${replay}
