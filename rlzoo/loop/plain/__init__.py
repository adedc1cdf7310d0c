"""The Trainer's side of "plain" training, in which a user's own LightningModule has the loss.

`run.py` adapts the Trainer, `checkpoints.py` its saves, and `microbatches.py` accumulates the
gradients of a rollout step. `rlzoo.rollouts.plain` generates the steps.
"""
