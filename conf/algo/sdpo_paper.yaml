# SDPO as in its authors' code of 13 February 2026, arXiv:2601.20802: the student's top 100 tokens, and an averaged teacher.
# The values are those of commit 0e6d510, which also turns Qwen3's thinking off. This preset does not.
defaults:
  - sdpo
  - _self_
divergence: mixed      # Jensen-Shannon divergence
top_k: 100             # all other tokens count as one
top_k_of: student      # the policy's most likely tokens are compared
reference: average     # with the default teacher_rate
updates: 1             # every update has new responses
aggregation: seq_mean_token_mean  # their token mean is over microbatches of one response
