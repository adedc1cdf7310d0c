"""Generates scored responses for the prompts of a run.

Begin with `stream.py`, then `generate.py`. `data.py` has the base class of the data module, and
`queue.py` holds the rollout steps that are generated ahead of training.
"""
