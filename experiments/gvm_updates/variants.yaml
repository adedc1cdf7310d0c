# Does GVM's speed-up in rollout steps come from its budgets, or from the eight times as many updates
# that its released scripts make? SmolLM2 starts from experiment=letter_counting/answer_only.
#
# Fixed before the runs, after a trial of RAFT++ with the tiny policy at the low rate:
#   seeds            0 to 2; differences are between equal seeds, with 95% intervals
#   rates            the usual one of each policy, and a twentieth of it; both constant
#   length           12 rollout steps, and 3 with SmolLM2, so that all runs take four core-hours
#   final accuracy   the mean of the last two validations
#   speed-up         times fewer rollout steps to the final accuracy of `uniform`; pilots are free
#   as released      gvm_8x against uniform
#   the updates      uniform_8x against uniform
#   the budgets      gvm against uniform, and gvm_8x against uniform_8x
title: "GVM's budgets, and the updates of its released scripts"
drift: false
reference: uniform
against: rollout_step
final_validations: 2
common:
  - algo.scheduler=null
  - data.num_val=128
  - datamodule.val_responses=4
  - datamodule.prompts_per_epoch=96   # three rollout steps
  - trainer.max_epochs=4
  - limits.max_responses=null
  - val_every=2
  - logger=csv
  - report=false
  - callbacks.checkpoint=null
  - callbacks.export=null
grid:
  setup:
    tiny_low:
      - lr=5e-6
      - datamodule.responses_per_prompt=8
      - datamodule.responses_per_step=256
    tiny_usual:
      - lr=1e-4
      - datamodule.responses_per_prompt=8
      - datamodule.responses_per_step=256
    smollm_low:
      - lr=5e-7
      - trainer.max_epochs=1
      - callbacks.logprob_check=null
      - model=hf
      - model.path=outputs/answer_only/policy
      - data=letter_counting
      - data.min_letters=3
      - data.max_letters=12
      - data.num_train=2048
      - datamodule.responses_per_prompt=4
      - datamodule.responses_per_step=128
      - datamodule.max_prompt_tokens=48
      - datamodule.max_response_tokens=4
    smollm_usual:
      - lr=1e-5
      - trainer.max_epochs=1
      - callbacks.logprob_check=null
      - model=hf
      - model.path=outputs/answer_only/policy
      - data=letter_counting
      - data.min_letters=3
      - data.max_letters=12
      - data.num_train=2048
      - datamodule.responses_per_prompt=4
      - datamodule.responses_per_step=128
      - datamodule.max_prompt_tokens=48
      - datamodule.max_response_tokens=4
  algo:
    raft_pp: [algo=raft_pp]
    grpo: [algo=grpo]
  variant:             # GVM has as many pilots as a prompt has responses on average, as in its paper
    uniform: [sampler=uniform, algo.updates=2]
    gvm: [sampler=gvm_paper, "sampler.pilots=${datamodule.responses_per_prompt}", algo.updates=2]
    uniform_8x: [sampler=uniform, algo.updates=16]
    gvm_8x: [sampler=gvm_paper, "sampler.pilots=${datamodule.responses_per_prompt}", algo.updates=16]
