# Budgets proportional to the standard deviation of a prompt's rewards, sqrt(p (1 - p)); Neyman 1934
_target_: rlzoo.samplers.Neyman
n_min: 0               # smallest budget of a prompt
n_max: 16              # largest budget of a prompt; null: no limit
discount: 0.99         # weight of earlier responses in the pass rate, per rollout step since
pilots: 4              # responses per prompt before budgets are set, to estimate pass rates; 0: estimated from earlier epochs
reuse: false           # true: a prompt's pilots train, as a part of its budget
