"""The HTML report of runs: metrics, diagnosis, rollouts, budgets and a comparison.

Begin with `runs.py`, which reads a run directory, then `html.py`.
"""
