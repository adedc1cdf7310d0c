"""Tests samplers without a model.

`simulation.py` runs a sampler on simulated responses, and `check.py` judges such runs.
"""
