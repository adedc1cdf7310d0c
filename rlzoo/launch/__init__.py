"""Starts a run: processes, run directory, resuming, training and the summary.

Begin with `training.py`.
"""
