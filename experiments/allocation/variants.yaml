title: "Who should get the next response?"
drift: false
reference: uniform
against: tokens
final_validations: 3
common:
  # Steps and groups as tuned for uniform budgets (seeds 100 to 102), and so short a run that noise
  # limits learning: it ends after the tokens of 3,072 of its responses.
  - datamodule.responses_per_step=128
  - datamodule.prompts_per_epoch=128
  - datamodule.responses_per_prompt=4
  - limits.max_tokens=95000    # pilots and filtered ones included
  - limits.max_responses=null
  - val_every=4                # of 24 rollout steps
  - algo.old_logprobs=engine   # the same numbers in float32, and a pass less
  - logger=csv
  - callbacks.export=null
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
    half: [sampler=uniform, datamodule.responses_per_step=64, datamodule.prompts_per_epoch=64, limits.max_tokens=47500]
    auto: [sampler=auto, val_every=5]  # it draws shorter responses, and more of them
    text_alone: [sampler=auto, sampler._target_=experiments.finite_data.parts.TextAlone, val_every=5]
    auto_top: [sampler=auto, val_every=6, sampler.power=50]  # the best prompts alone
    auto_1: [sampler=auto, val_every=5, sampler.power=1]
    auto_any_length: [sampler=auto, val_every=5, sampler._target_=experiments.allocation.parts.AnyLength]
    gvm: [sampler=gvm]
    gvm_updates: [sampler=gvm, limits.max_tokens=null, limits.max_updates=96]  # as many as uniform budgets make
    gvm_reused: [sampler=gvm, sampler.reuse=true, datamodule.refresh_every=1]
    neyman_reused: [sampler=neyman, sampler.reuse=true, datamodule.refresh_every=1]
    two_rounds: [sampler=two_rounds, sampler.first=2]
    reinforce_ada: [sampler=reinforce_ada, sampler.per_round=2]
    knapsack: [sampler=knapsack, sampler.reuse=true, datamodule.refresh_every=1]
    speed: [sampler=speed, sampler.first=2]
    dynamic: [sampler=dynamic]
    greso: [sampler=greso]
    pods: [sampler=pods, sampler.group_size=2]
    # How uniform budgets were tuned: responses a prompt, and a step.
    uniform_n8: [sampler=uniform, datamodule.responses_per_prompt=8]
    uniform_64: [sampler=uniform, datamodule.responses_per_step=64, datamodule.prompts_per_epoch=64, val_every=8]
    uniform_256: [sampler=uniform, datamodule.responses_per_step=256, datamodule.prompts_per_epoch=256, val_every=2]
