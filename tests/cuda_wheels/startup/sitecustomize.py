"""Gives values to the kernels of every Python process that has this folder in PYTHONPATH."""

from tests.cuda_wheels.patches import enable

enable()
