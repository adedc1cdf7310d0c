title: "Algorithms on arithmetic, from the shipped tiny policy"
label: algo
reference: grpo
drift: false
common:
  - sampler=uniform
  - datamodule.responses_per_step=128
  - limits.max_responses=3072
  - val_every=3
  - logger=csv
  - report=false
  - callbacks.export=null
  - callbacks.checkpoint=null
variants:
  raft: [algo=raft]
  raft_pp: [algo=raft_pp]
  raft_pp_clip_higher: [algo=raft_pp_clip_higher]
  raft_pp_no_clip: [algo=raft_pp_no_clip]
  reinforce: [algo=reinforce]
  reinforce_mean_zero: [algo=reinforce_mean_zero]
  reinforce_no_all_correct: [algo=reinforce_no_all_correct]
  reinforce_no_all_wrong: [algo=reinforce_no_all_wrong]
  reinforce_rej: [algo=reinforce_rej]
  reinforce_rej_std: [algo=reinforce_rej_std]
  grpo: [algo=grpo]
  dr_grpo: [algo=dr_grpo]
  dapo: [algo=dapo, sampler=dynamic]
  gspo: [algo=gspo]
  cispo: [algo=cispo]
  rloo: [algo=rloo]
  reinforce_pp_baseline: [algo=reinforce_pp_baseline]
  ppo: [algo=ppo]
  iterative_dpo: [algo=iterative_dpo]
