# @package _global_
# SmolLM2-360M-Instruct learns word problems on two CPU cores in half an hour, with 11 GB of memory.
defaults:
  - override /model: hf
  - override /data: mawps
  - override /data/template: number
  - override /sampler: auto
  - _self_
model:
  path: HuggingFaceTB/SmolLM2-360M-Instruct
lr: 1.0e-5
data:
  val_prompts: 48
datamodule:
  prompts_per_epoch: 64
  responses_per_step: 64
  max_response_tokens: 24
  val_responses: 2
val_every: 4
limits:
  max_responses: 512
