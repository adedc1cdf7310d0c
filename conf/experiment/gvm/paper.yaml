# @package _global_
# What all runs of the GVM paper share (arXiv:2505.02391); no run of its own.
# "paper" is its text, "code" its released RLHFlow/GVM; experiments/gvm says what is ours and why.
defaults:
  - override /data: numina_math_15  # paper, code
  - override /eval: [math500]    # code
  - override /trainer: gpu8      # code: eight GPUs; paper: four
  - override /strategy: fsdp     # code
datamodule:
  on_overlap: warn               # trains on the published data as it is
  prompts_per_epoch: 9216        # between two times that budgets are set: nine rollout steps; paper, code
  responses_per_prompt: 8        # in the mean; paper, code
  responses_per_step: 8192       # of about 1,024 prompts; paper, code
  max_prompt_tokens: 1024        # code
  max_response_tokens: 3072      # paper, code
  end_of_turn: eos_token         # code: a base model stops only at its EOS token
lr: 1.0e-6                       # paper, code
algo:
  optimizer:
    betas: [0.9, 0.999]          # code
    weight_decay: 0.01           # code
  scheduler:
    num_warmup_steps: 0          # code: constant from the first update
  updates: 4                     # of 2,048 responses; code of the uniform runs, see as_released_*
  kl_coef: 1.0e-3                # paper, code
  tis_cap: null                  # code: no importance weights for the engine
limits:
  max_responses: 2211840         # ours: the paper's 15 iterations with their pilots, or 270 uniform steps
