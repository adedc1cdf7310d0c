# Rollout steps: how many prompts, responses and tokens; rlzoo/rollouts/datamodule.py
_target_: rlzoo.rollouts.datamodule.RolloutDataModule
seed: ${seed}
prompts_per_epoch: ${sizes.prompts_per_epoch}  # prompts whose budgets are set together; sizes are set by model=
responses_per_prompt: 8  # mean number of responses to a prompt (the group size); more for hard questions, so that some responses are correct
responses_per_step: ${sizes.responses_per_step}  # responses of a rollout step, over all processes
refresh_every: null      # rollout steps after which budgets are set anew; null: an epoch, or what the sampler needs
max_prompt_tokens: ${sizes.max_prompt_tokens}  # tokens of the longest prompt
max_response_tokens: ${sizes.max_response_tokens}  # tokens after which a response is cut off
max_staleness: 0         # rollout steps after the next one whose episodes are already under way; 0: on-policy
partial_rollout_tokens: null  # new tokens of a response in one rollout step; a longer one goes on in the next. null: a step waits for all
on_too_long: ${sizes.on_too_long}  # a longer prompt: error, or drop (with a count)
on_overlap: warn         # a training prompt that is validated on: warn, drop it, or error
temperature: 1.0         # sampling temperature
top_p: 1.0               # nucleus sampling: total probability of the tokens to sample from, in (0, 1]; 1 is all
top_k: 0                 # samples from this many of the most probable tokens; 0 is all
stop: null               # texts that end a response; null: stop_strings of the model's generation_config.json; []: none
allow_truncated_sampling: false  # true: allow top_p < 1 and top_k > 0 in training, although they bias the gradient
val_responses: 8         # responses per validation prompt, the k of avg@k
val_temperature: null    # temperature of validation; 0 is greedy; null: that of training
val_top_p: null          # top_p of validation; null: that of training
val_top_k: null          # top_k of validation; null: that of training
val_max_response_tokens: null  # tokens after which a response of validation is cut off; null: as in training
offload_trainer: auto    # move the optimizer's states, and models that are not sharded, to host memory while the engine generates: true, false; auto: if the run fits its GPU only that way, or if vLLM's larger cache makes it clearly faster
replay: ${replay}
