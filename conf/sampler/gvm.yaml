# Gradient Variance Minimization, arXiv:2505.02391: allocates rollouts by pass rate and gradient norm, as measured on pilot rollouts
_target_: rlzoo.samplers.GVM
alpha: 1.0e-3          # limits the rollouts of prompts with a very low pass rate; paper
beta: 2.0              # exponent of the same term, at least 2; paper
n_min: auto            # minimum rollouts per prompt; auto: the number of pilots, or half the mean group size if pilots is at least the mean group size; paper: 0
n_max: auto            # maximum rollouts per prompt; auto: 16, or twice the mean group size if the mean is at least 16; paper: no limit (null)
unsolved: posterior    # rollouts for prompts without a correct pilot: floor (n_min), drop (0; paper), posterior (from an estimated pass rate)
power: 0.5             # exponent of the allocation weights; below 1, the allocation is more uniform; paper: 1
shrink: 2.0            # weight of the mean over all prompts in each prompt's estimates, in pilots; paper: 0
max_accept_rate: 1.0   # prompts with a higher pass rate are treated as unsolved; the authors' code has 1
min_accepted: 0.0      # prompts with fewer expected correct responses are treated as unsolved; the authors' code has 0
rounding: largest_residual  # how rollouts per prompt are rounded: largest_residual, or low_p_first (paper): round down, the rest goes to the lowest pass rates
weighting: per_prompt_mean  # weight of a response in the loss: uniform (the authors' code), per_prompt_mean (Algorithm 1), unbiased (Eq. 6)
max_weight: 10.0       # maximum loss weight of a response with per_prompt_mean or unbiased; the mean is 1
discount: 0.99         # with pilots=0: decay factor per rollout step for earlier responses
pilots: 2              # pilot rollouts per prompt, generated before the remaining rollouts are allocated; 0: estimated from earlier epochs; paper: 8
reuse: auto            # true: train on the pilot rollouts, which count towards the prompt's rollouts; auto: unless weighting is unbiased or rollouts are partial, and first_step with top_p or top_k; first_step: only while on-policy; paper: false
logprob: sum           # gradient of a response's log-prob: sum over tokens (paper) or mean
average: mean          # how to average the norms of a prompt: mean (paper, the authors' code) or rms (definition of G)
norm_of: head          # parameters of the gradient: head (the output head in closed form, without a backward pass), embed_tokens (the input embedding; the authors' code), lm_head (the output head by a backward pass), last_layer (of the decoder), full (all that train)
cost: tokens           # the cost for which the variance is minimized: tokens (fewer rollouts for prompts with long responses) or responses (paper)
