title: "SmolLM2-135M learns sums"
label: sampler
drift: false
reference: uniform
against: tokens
common:
  - model=HuggingFaceTB/SmolLM2-135M-Instruct
  - data=sums
  - lr=5e-6                    # fixed, so that only the samplers differ
  - algo.updates=2
  - algo.scheduler.num_warmup_steps=4
  - engine=transformers
  - trainer.precision=32-true
  - datamodule.prompts_per_epoch=32
  - datamodule.responses_per_step=64
  - datamodule.max_response_tokens=5
  - limits.max_tokens=5000     # four epochs of four rollout steps
  - limits.max_responses=null
  - val_every=4
  - callbacks.validation._target_=experiments.sums.parts.ExpectedAccuracy
  - logger=csv
  - report=false
  - callbacks.export=null
  - callbacks.checkpoint=null
variants:
  uniform: [sampler=uniform]
  gvm: [sampler=gvm]
  auto: [sampler=auto]
