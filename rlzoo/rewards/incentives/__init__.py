"""Finds out which behaviours each reward function teaches the policy (docs/why.md).

In GRPO and similar algorithms, advantages depend on the differences within a group. So a reward
part teaches the behaviours with which it is correlated within groups. `sample` selects some groups
of a run, `behaviours` and `phrases` measure their responses, `statistics` tests correlations, and
`analysis` chooses the behaviours. `runs` does this for a run directory, and `watch` during a run.
No module imports PyTorch, so `rlzoo why` starts at once.
"""
