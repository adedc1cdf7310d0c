"""The HTML report of training runs.

It shows metrics, a diagnosis, rollouts, the number of responses per prompt, and a comparison.

Begin with `runs.py`, which reads a run directory, then `html.py`.
"""
