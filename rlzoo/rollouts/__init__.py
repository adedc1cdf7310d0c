"""The data module, and the generation of scored responses.

Begin with `datamodule.py`, then `generate.py`. `queue.py` holds the rollout steps that are
generated ahead of training.
"""
