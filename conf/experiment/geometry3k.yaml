# @package _global_
# GRPO on the figures of Geometry3k, with the settings of EasyR1's baseline ("EasyR1").
# experiments/vision has its published accuracies, and what differs.
defaults:
  - override /model: hf
  - override /data: file
  - override /data/template: plain
  - override /reward: accuracy_format  # EasyR1 gives the format a tenth too
  - override /algo: grpo
  - override /sampler: uniform
  - override /trainer: gpu8
  - override /strategy: fsdp
  - _self_
model:
  path: Qwen/Qwen2.5-VL-3B-Instruct
data:
  path: hiyouga/geometry3k
  val_split: test                # EasyR1
  val_prompts: null
  template:
    user_suffix: ' Reason between <think> and </think>, then give the final answer in \boxed{}.'  # paraphrased
    max_image_pixels: 4194304    # EasyR1
datamodule:
  on_overlap: warn               # trains on the published data as it is
  prompts_per_epoch: 2048        # four rollout steps of 512 prompts; EasyR1
  responses_per_prompt: 5        # EasyR1
  responses_per_step: 2560
  max_prompt_tokens: 2048        # EasyR1
  max_response_tokens: 2048      # EasyR1
  val_responses: 1               # EasyR1, at temperature 0.6; here at 1
lr: 1.0e-6                       # EasyR1
algo:
  scheduler:
    num_warmup_steps: 0          # EasyR1
  updates: 4                     # of 128 prompts; EasyR1
  kl_coef: 1.0e-2                # EasyR1
  clip_high: 0.3                 # EasyR1
  tis_cap: null                  # EasyR1: no importance weights for the engine
callbacks:
  checkpoint:
    keep_best: 0                 # ours: the best one would be chosen on test questions
val_every: 5                     # EasyR1
limits:
  max_responses: 153600          # 15 epochs; EasyR1
