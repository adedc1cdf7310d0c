"""Builds a run's components from settings and user objects, for the CLI and for a Trainer.

Start reading at `resolve.py`, which chooses the automatic values, and continue with `parts.py`.
"""
