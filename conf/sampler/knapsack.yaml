# Knapsack RL, arXiv:2509.25849: budgets that maximize the expected number of mixed groups, weighted towards hard prompts
_target_: rlzoo.samplers.Knapsack
n_min: 2               # smallest budget of a prompt; paper
n_max: 128             # largest budget of a prompt; null: no limit; paper
discount: 0.99         # weight of earlier responses in the pass rate, per rollout step since
pilots: 4              # responses per prompt before budgets are set, to estimate pass rates; 0: estimated from earlier epochs
reuse: false           # true: a prompt's pilots train, as a part of its budget
