# OPSD as in its authors' first release, which they have replaced, arXiv:2601.18734: whole distributions of the initial policy.
# The values are those of commit 590ec26 of 10 March 2026. Their current release has another loss, which the manual gives.
defaults:
  - opsd
  - _self_
divergence: mixed      # Jensen-Shannon divergence over the whole vocabulary
reference: initial     # with LoRA, the policy without its adapters
updates: 1             # every update has new responses
