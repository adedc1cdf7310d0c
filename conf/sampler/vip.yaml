# VIP, arXiv:2602.01601: budgets that minimize the summed variance of RLOO's gradient
_target_: rlzoo.samplers.VIP
n_min: 2               # smallest budget of a prompt; a group of one has no gradient
n_max: 16              # largest budget of a prompt; null: no limit
discount: 0.99         # weight of earlier responses in the pass rate, per rollout step since
pilots: 4              # responses per prompt before budgets are set, to estimate pass rates; 0: estimated from earlier epochs
reuse: false           # true: a prompt's pilots train, as a part of its budget
