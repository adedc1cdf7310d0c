# @package _global_
# What the experiments of open-rs share (arXiv:2503.16219); no run of its own.
# "code" is its released knoveleng/open-rs with the TRL that it pins; experiments/open_rs says more.
defaults:
  - override /model: r1_distill_qwen_15b
  - override /data: open_rs      # 3,000 hard problems of each of two sources, 1,000 easy ones; paper
  - override /data/template: r1_think
  - override /reward: open_rs
  - override /algo: grpo
  - override /eval: [math500, amc23]  # ours; the paper evaluates five sets afterwards
  - override /sampler: uniform
  - override /trainer: gpu4  # paper: four A40 of 48 GB, one of them for vLLM alone
  - override /strategy: deepspeed_zero2  # code
  - _self_
datamodule:
  on_overlap: warn               # trains on the published data as it is
  prompts_per_epoch: 600         # ours: fifty rollout steps between two files of budgets
  responses_per_prompt: 6        # code
  responses_per_step: 72         # of 12 prompts; code
  max_prompt_tokens: 512         # code
  max_response_tokens: 3584      # paper, code
  temperature: 0.7               # code, which then computes log-probs at 1; here they are at 0.7 too
lr: 1.0e-6                       # paper, code
algo:
  optimizer:
    betas: [0.9, 0.999]          # code
    weight_decay: 0.0            # code
  scheduler:
    _target_: transformers.get_cosine_with_min_lr_schedule_with_warmup
    num_warmup_steps: 50         # updates, a tenth of all; code
    num_training_steps: 500      # updates; code
    min_lr_rate: 0.1             # of lr, at the end; code
  updates: 1                     # code: the ratio is 1, so that no clip acts
  kl_coef: 0.04                  # code, by TRL's default; the paper does not say
  tis_cap: null                  # code: no importance weights for the engine
limits:
  max_responses: 36000           # 500 rollout steps; code. The published checkpoints are of step 50 and 100
