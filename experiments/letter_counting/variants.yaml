# The claims of three papers, from the start of experiment=letter_counting/answer_only.
#
# Fixed before the runs, after one trial with seed 100:
#   final accuracy   the mean of the last three validations; differences are between equal seeds
#   noise            uniform against half
#   GVM              gvm and auto against uniform by updates and by tokens, gvm_8x by rollout steps
#   Minimalist       the four algorithms with uniform budgets: accuracy, entropy, KL to the start
#   open-rs          GRPO with hard against uniform, on all words and on the hard ones
title: "SmolLM2-135M counts letters without a chain of thought"
drift: false           # claims.py measures it for the runs that export their policy
reference: uniform
against: updates
final_validations: 3
common:
  - model=hf
  - model.path=outputs/answer_only/policy
  - data=letter_counting
  - data.min_letters=3
  - data.max_letters=12
  - data.num_train=2048
  - data.num_val=128
  - lr=1e-5
  - algo.updates=2
  - algo.scheduler.num_warmup_steps=4
  - datamodule.prompts_per_epoch=32
  - datamodule.responses_per_prompt=4
  - datamodule.responses_per_step=128
  - datamodule.val_responses=4
  - datamodule.max_prompt_tokens=48
  - datamodule.max_response_tokens=4
  - limits.max_responses=null
  - trainer.max_epochs=15   # of one rollout step each
  - val_every=3
  - logger=csv
  - report=false
  - callbacks.checkpoint=null
grid:
  algo:
    raft_pp: [algo=raft_pp]
    grpo: [algo=grpo]
    reinforce: [algo=reinforce]
    reinforce_rej: [algo=reinforce_rej]
  variant:
    uniform: [sampler=uniform]
    half:              # of the responses in each update
      - sampler=uniform
      - datamodule.responses_per_step=64
      - datamodule.prompts_per_epoch=16
      - callbacks.export=null
    gvm: [sampler=gvm_paper, sampler.pilots=4, sampler.n_max=16, callbacks.export=null]
    gvm_8x:            # eight times as many updates, as in GVM's released code
      - sampler=gvm_paper
      - sampler.pilots=4
      - sampler.n_max=16
      - algo.updates=16
      - callbacks.export=null
    auto: [sampler=auto, callbacks.export=null]
    hard:              # trains on words of 10 to 12 letters
      - sampler=uniform
      - data._target_=experiments.letter_counting.parts.HardPrompts
      - callbacks.export=null
