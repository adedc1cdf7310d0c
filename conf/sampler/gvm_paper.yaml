# Gradient Variance Minimization with the settings of its paper, arXiv:2505.02391
defaults: [gvm, _self_]
n_max: null            # no limit
pilots: 8              # responses per prompt before budgets are set
