"""A run's bookkeeping and output: costs and their limits, metrics, loggers and progress.

To read this package, begin with `ledger.py`, which counts the costs. `metrics.yaml` and
`files.yaml` declare every metric and file that a run writes.
"""
