"""Measures trained models on benchmarks, and reports on runs.

Begin with `runner.py`, which `rlzoo evaluate` calls. `report/` writes HTML reports and comparisons
of runs.
"""
