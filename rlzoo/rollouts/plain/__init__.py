"""Rollouts for "plain" training: a user's own LightningModule or PyTorch loop.

Begin with `steps.py`. docs/own_training.md shows both uses.
"""
