title: "Every algorithm on arithmetic, from the shipped tiny policy"
label: algo
reference: grpo
common: [sampler=uniform, limits.max_responses=6144, val_every=8]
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
