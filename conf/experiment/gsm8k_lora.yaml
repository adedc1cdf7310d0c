# @package _global_
# GRPO with LoRA on GSM8K: a run of verl whose log is public ("log"). experiments/gsm8k_lora has the
# published curve, and what differs.
defaults:
  - override /model: hf
  - override /data: gsm8k
  - override /data/template: hashes  # log
  - override /reward: hashes     # log
  - override /eval: [gsm8k_lora] # log: greedy responses to all test questions
  - override /algo: grpo
  - override /sampler: uniform
  - override /trainer: gpu2  # log
  - _self_
model:
  path: Qwen/Qwen2.5-1.5B-Instruct  # log; or a local copy
  lora: {r: 32, alpha: 32}       # log, on all linear layers
data:
  val_split: test                # ours: no training question is held out, so that an epoch has 116 steps
datamodule:
  on_overlap: warn               # trains on the published data as it is
  prompts_per_epoch: 7424        # 116 rollout steps of 64 prompts; log, which also leaves out 49
  responses_per_prompt: 5        # log
  responses_per_step: 320        # log
  max_prompt_tokens: 512         # log
  max_response_tokens: 1024      # log
  val_responses: 1               # ours, at temperature 1, besides the greedy ones
lr: 3.0e-5                       # log
algo:
  optimizer:
    betas: [0.9, 0.999]          # verl's default
  scheduler:
    num_warmup_steps: 0          # log
  updates: 1                     # log
  kl_coef: 1.0e-3                # log
  entropy_coef: 1.0e-3           # log
  tis_cap: 2.0                   # ours: the engine rounds the weights to bfloat16
callbacks:
  checkpoint:
    keep_best: 0                 # ours: the best one would be chosen on test questions
val_every: 5                     # log
limits:
  max_responses: 37120           # one epoch; log
