# @package _global_
# Any causal language model in Hugging Face format: model=hf model.path=PATH
lr: ${default_lr:null}   # peak learning rate, or auto; default: by the model's size, LoRA and the rate that the model declares
critic_lr: 1.0e-5        # learning rate of PPO's critic, as in the code of Minimalist and GVM
sizes:                   # defaults that depend on the model's size, read by the settings named here;
                         # at_most: less if the data has fewer prompts, or the model a shorter context
  prompts_per_epoch: ${at_most:1024}   # datamodule.prompts_per_epoch; GVM's paper
  responses_per_step: ${at_most:1024}  # datamodule.responses_per_step
  max_prompt_tokens: ${at_most:1024}   # datamodule.max_prompt_tokens; papers
  max_response_tokens: ${at_most:3072} # datamodule.max_response_tokens; papers
  max_solution_tokens: 3072  # datamodule.max_response_tokens of algo=sft
  on_too_long: drop        # datamodule.on_too_long; a limit that you have not set may drop only a few outliers
  max_responses: ${passes:3}  # limits.max_responses: passes over the data if no limit is set; null: no limit
  val_every: auto          # val_every; auto: validation generates at most a tenth of all responses
  checkpoint_every: null   # callbacks.checkpoint.every; null: only every_seconds counts
model:
  _target_: rlzoo.models.policy.load_policy
  _partial_: true        # built later, when a strategy can shard it
  path: ???              # directory or hub name of a model or of a peft adapter
  base_model: null       # the base model of the adapter at model.path; null: the one that its adapter_config.json names
  ignore_adapter: false  # true: use a model that has an adapter in a subfolder, as verl writes it, without that adapter
  dtype: float32         # dtype of the weights: float32, bfloat16, float16
  attention: auto        # auto: packed (no padding) if the family supports it, else sdpa or eager; or an attn_implementation
  gradient_checkpointing: auto   # recompute activations in the backward pass; auto: on a GPU, unless microbatches of 4,096 tokens fit without (several GPUs: 8,192; if sharded: with a fifth of the memory free)
  trust_remote_code: false       # run code of a hub model
  init_from: ${init_from}
  # null: full fine-tuning. LoRA: {r: 16, alpha: 32, dropout: 0.0, target_modules: all-linear, experts: false}; {continue: true} keeps training the adapter at model.path; a resume can change only dropout
  lora: null
  quantization: null     # nf4 or fp4: the frozen linear layers under lora have 4 bits (QLoRA)
  images: auto           # whether prompts may have images; auto: if the data has any; true: also if only eval= has
