title: "algo=grpo: learning rate, sampler, and what bounds GVM's groups"
common: [algo=grpo, limits.max_responses=9216, val_every=8]
variants:
  uniform lr 1e-4: [sampler=uniform]
  gvm lr 1e-4: [sampler=gvm_paper, sampler.pilots=4, sampler.n_max=16]
  gvm lr 1e-4 no cap: [sampler=gvm_paper, sampler.pilots=4]
  gvm lr 1e-4 no cap, groups of 4: [sampler=gvm_paper, sampler.pilots=4, algo.group_size=4]
  uniform lr 3e-4: [sampler=uniform, lr=3.0e-4]
  gvm lr 3e-4: [sampler=gvm_paper, sampler.pilots=4, sampler.n_max=16, lr=3.0e-4]
  gvm lr 3e-4 no cap: [sampler=gvm_paper, sampler.pilots=4, lr=3.0e-4]
  gvm lr 3e-4 no cap, groups of 4: [sampler=gvm_paper, sampler.pilots=4, lr=3.0e-4, algo.group_size=4]
  gvm lr 3e-4 no cap, mean only: [sampler=gvm_paper, sampler.pilots=4, lr=3.0e-4, algo.scale_by_std=false]
  gvm lr 3e-4 no cap, KL 0.01: [sampler=gvm_paper, sampler.pilots=4, lr=3.0e-4, algo.kl_coef=0.01]
