"""Checks of the Trainer, the user's hooks, the engine and each rollout step.

`trainer_checks`, `hook_checks` and `layout` run at startup. `step_checks` runs in every rollout
step, and calls `engine_checks` and `requirement_checks`. `mistakes/` watches a user's algorithm.
"""
