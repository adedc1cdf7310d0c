title: "GVM on the tiny policy, at equal updates"
drift: false
reference: uniform
against: updates
final_validations: 3
common:
  # The sizes of experiments/allocation. Pilots are not limited.
  - datamodule.responses_per_step=128
  - datamodule.prompts_per_epoch=128
  - datamodule.responses_per_prompt=4
  - limits.max_responses=null
  - limits.max_updates=96
  - val_every=4
  - datamodule.val_responses=2
  - data.num_val=256
  - logger=csv
  - report=false
  - callbacks.export=null
  - callbacks.checkpoint.every=null
grid:
  data:
    default: []
    wide:              # two sevenths of the prompts are out of reach, and many are soon solved
      - "data.families=[sums,products,order_of_operations,remainders,equations,long_sums,long_sums]"
  algo:
    raft_pp: [algo=raft_pp]
    grpo: [algo=grpo]
  sampler:
    uniform: [sampler=uniform]
    gvm: [sampler=gvm_paper, sampler.pilots=4, sampler.n_max=16]
    # Does noise limit learning? Half of the responses in each update.
    half: [sampler=uniform, datamodule.responses_per_step=64, datamodule.prompts_per_epoch=64]
    without_norms:
      - sampler=gvm_paper
      - sampler.pilots=4
      - sampler.n_max=16
      - sampler._target_=experiments.gvm_tiny.parts.WithoutNorms
