# SDPO with the loss and teacher of its authors' code, arXiv:2601.20802: the student's top 100 tokens, and an averaged teacher
defaults:
  - sdpo
  - _self_
divergence: mixed      # Jensen-Shannon divergence
top_k: 100             # all other tokens count as one
top_k_of: student      # the policy's most likely tokens are compared
reference: average     # with the default teacher_rate
updates: 1             # every update has new responses
aggregation: seq_mean_token_mean  # their token mean is over microbatches of one response
