# OPSD with the loss and teacher of its authors' code, arXiv:2601.18734: whole distributions of the initial policy
defaults:
  - opsd
  - _self_
divergence: mixed      # Jensen-Shannon divergence over the whole vocabulary
reference: initial     # with LoRA, the policy without its adapters
updates: 1             # every update has new responses
