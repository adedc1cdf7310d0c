title: "Samplers at equal tokens"
drift: false
reference: uniform
against: tokens
common:
  - datamodule.responses_per_step=128
  - datamodule.val_responses=4
  - limits.max_tokens=95000    # pilots and filtered ones included; about 24 rollout steps
  - limits.max_responses=null
  - val_every=9
  - algo.old_logprobs=engine   # the same numbers in float32, and a pass less
  - logger=csv
  - report=false
  - callbacks.export=null
  - callbacks.checkpoint=null
  - callbacks.rollout_log.rollouts_every=0
grid:
  regime:                      # by how much prompts differ in difficulty
    narrow: ["data.levels=[3]"]
    default: []
    wide:                      # two sevenths of the prompts are out of reach, and many soon solved
      - "data.families=[sums,products,order_of_operations,remainders,equations,long_sums,long_sums]"
  algo:
    grpo: [algo=grpo]
    raft_pp: [algo=raft_pp]
    reinforce_rej: [algo=reinforce_rej]
  sampler:
    uniform: [sampler=uniform]
    gvm: [sampler=gvm]
    gvm_floor: [sampler=gvm, sampler.unsolved=floor]  # an unsolved prompt has only its pilots
    auto: [sampler=auto, val_every=11]  # it selects shorter responses, and makes more steps
    gvm_updates:                        # as published, with as many updates as uniform budgets make
      - sampler=gvm_paper
      - sampler.pilots=4
      - sampler.n_max=16
      - limits.max_tokens=null
      - limits.max_updates=96
