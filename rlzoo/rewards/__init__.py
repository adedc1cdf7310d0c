"""Calls reward functions and sums their scores, and holds rlzoo's built-in rewards.

Begin with `base.py`, then `weighted.py`. `math/`, `code/` and `judges/` grade responses, and
`incentives/` finds the behaviours that a reward favours. This file imports nothing, so that the
verifier's worker processes start fast.
"""
