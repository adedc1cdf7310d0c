# @package _global_
# What all runs of the Minimalist paper share (arXiv:2504.11343); no run of its own.
# "paper" is its text, "code" its released RLHFlow/Minimal-RL; experiments/minimalist says why which.
defaults:
  - override /data: numina_math
  - override /sampler: uniform
  - override /eval: [math500]    # ours; the paper evaluates three sets afterwards
  - override /trainer: gpu8      # code: eight GPUs
  - override /strategy: fsdp     # code
datamodule:
  on_overlap: warn               # trains on the published data as it is
  prompts_per_epoch: 10240       # ours: ten rollout steps between two files of budgets
  responses_per_prompt: 4        # paper, code
  responses_per_step: 4096       # of 1,024 prompts; paper, code
  max_prompt_tokens: 1024        # code
  max_response_tokens: 3072      # code; the paper's 4,096 and a prompt are more than Qwen2.5-Math's positions
  end_of_turn: eos_token         # code: a base model stops only at its EOS token
lr: 1.0e-6                       # paper, code
algo:
  optimizer:
    betas: [0.9, 0.999]          # code
    weight_decay: 0.01           # code
  scheduler:
    num_warmup_steps: 0          # code: constant from the first update
  updates: 2                     # paper: mini-batches of 512 prompts; code: 4 of 256
  kl_coef: 1.0e-3                # code; the paper does not say
  entropy_coef: 1.0e-3           # code; the paper does not say
  tis_cap: null                  # code: no importance weights for the engine
limits:
  max_responses: 1228800         # 300 rollout steps of 4,096, where the paper's figures end
