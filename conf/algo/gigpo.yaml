# GiGPO, arXiv:2505.10978, for episodes whose turns have states; rlzoo/algos/gigpo.py
defaults:
  - grpo
  - _self_
_target_: rlzoo.algos.GiGPO
gamma: 0.95            # discount of a reward for each turn that it comes later
turn_coef: 1.0         # weight of a turn's advantage among the turns of the same state
