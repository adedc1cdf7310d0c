# @package _global_
# The tiny policy, which comes with rlzoo: 0.9M parameters, trained by experiments/tiny_policy

# default_lr: auto with LoRA
lr: ${default_lr:1.0e-4} # peak learning rate, or auto
critic_lr: 1.0e-3        # learning rate of PPO's critic
sizes:                   # defaults that depend on the model's size, read by the settings named here;
                         # at_most: less if the data has fewer prompts
  prompts_per_epoch: ${at_most:64}    # datamodule.prompts_per_epoch
  responses_per_step: ${at_most:256}  # datamodule.responses_per_step
  max_prompt_tokens: 128   # datamodule.max_prompt_tokens
  max_response_tokens: 96  # datamodule.max_response_tokens
  max_solution_tokens: 512 # datamodule.max_response_tokens of algo=sft
  on_too_long: error       # datamodule.on_too_long
  max_responses: 7168      # limits.max_responses
  val_every: auto          # val_every; auto: in a run of this length, at the start and the end
  checkpoint_every: 1      # callbacks.checkpoint.every
model:
  _target_: rlzoo.models.policy.load_policy
  _partial_: true        # built later, when a strategy can shard it
  path: tiny             # the policy in rlzoo/models/tiny
  base_model: null       # see hf.yaml
  ignore_adapter: false  # see hf.yaml
  dtype: float32         # dtype of the weights: float32, bfloat16, float16
  attention: auto        # auto: packed (no padding) if the family supports it, else sdpa or eager; or an attn_implementation
  gradient_checkpointing: false  # recompute activations in the backward pass; auto: on a GPU, unless microbatches of 4,096 tokens fit without (several GPUs: 8,192; if sharded: with a fifth of the memory free)
  trust_remote_code: false       # run code of a hub model
  init_from: ${init_from}
  # null: full fine-tuning. LoRA: {r: 16, alpha: 32, dropout: 0.0, target_modules: all-linear, experts: false}; {continue: true} keeps training the adapter at model.path; a resume can change only dropout
  lora: null
  quantization: null     # nf4 or fp4: the frozen linear layers under lora have 4 bits (QLoRA)
  images: auto           # see hf.yaml; this model doesn't accept images
