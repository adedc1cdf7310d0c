# First train the teacher:
#   rlzoo run algo=grpo sampler=auto seed=100 limits.max_responses=7000 run_dir=outputs/teacher
title: "A teacher, or more responses?"
drift: false
against: tokens
common:
  - datamodule.responses_per_step=128
  - datamodule.prompts_per_epoch=128
  - datamodule.responses_per_prompt=4
  - limits.max_responses=null
  - algo.updates=4
  - algo.old_logprobs=engine     # the same numbers in float32, and a pass less
  - val_every=3
  - logger=csv
  - callbacks.export=null
  - callbacks.rollout_log.rollouts_every=0
# Equal cost. A generated token costs one forward pass, and three to train on. A teacher adds one pass,
# so that its runs get four fifths of the tokens.
variants:
  grpo: [algo=grpo, sampler=uniform, limits.max_tokens=48000]
  "grpo, auto": [algo=grpo, sampler=auto, limits.max_tokens=48000]
  opd: [algo=opd, algo.teacher=outputs/teacher/policy, sampler=uniform, limits.max_tokens=38400]
  opd, one response: [algo=opd, algo.teacher=outputs/teacher/policy, sampler=uniform, datamodule.responses_per_prompt=1, limits.max_tokens=38400]
  "grpo, teacher": [algo=grpo, algo.teacher=outputs/teacher/policy, algo.teacher_coef=0.2, sampler=uniform, limits.max_tokens=38400]
  hdpo: [algo=hdpo, algo.teacher_coef=0.2, sampler=uniform, limits.max_tokens=38400]
  unlikely tokens: [algo=grpo, algo._target_=experiments.distillation.parts.UnlikelyTokens, sampler=uniform, limits.max_tokens=48000]
