"""Estimates the memory that a run needs, before the run starts.

Begin with `forecast.py`. `offload.py` moves the trainer to host memory while the engine generates,
and `host.py` estimates the host memory that a run needs.
"""
