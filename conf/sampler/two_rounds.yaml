# A few responses per prompt, then the rest in proportion to the estimated reward variance
_target_: rlzoo.samplers.TwoRounds
first: 4               # responses per prompt in the first round
n_max: null            # largest budget of a prompt in both rounds together; null: no limit
discount: 0.99         # weight of earlier responses in the pass rate, per rollout step since
