# @package _global_
# A model whose config.json has rlzoo_defaults; model=DIRECTORY chooses this file for it
defaults: [hf, _self_]
critic_lr: ${declared:critic_lr}  # learning rate of PPO's critic; what the model does not declare is as in hf.yaml
sizes:                   # defaults that depend on the model's size, read by the settings named here
  prompts_per_epoch: ${at_most:${declared:prompts_per_epoch}}      # datamodule.prompts_per_epoch
  responses_per_step: ${at_most:${declared:responses_per_step}}    # datamodule.responses_per_step
  max_prompt_tokens: ${at_most:${declared:max_prompt_tokens}}      # datamodule.max_prompt_tokens
  max_response_tokens: ${at_most:${declared:max_response_tokens}}  # datamodule.max_response_tokens
  max_solution_tokens: ${declared:max_solution_tokens}  # datamodule.max_response_tokens of algo=sft
  on_too_long: ${declared:on_too_long}                  # datamodule.on_too_long
  max_responses: ${declared:max_responses,${passes:3}}  # limits.max_responses
  val_every: ${declared:val_every}                      # val_every
  checkpoint_every: ${declared:checkpoint_every}        # callbacks.checkpoint.every
