"""Loads prompts: data files and their columns, prompt templates, mixtures, and rollout files.

Begin with `prompts.py` and `templates.py`. `tasks/` generates questions, and `vision/` adds images.
The LightningDataModule is `rlzoo.datamodule`.
"""
