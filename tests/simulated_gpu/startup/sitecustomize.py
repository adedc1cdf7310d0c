"""Gives GPUs to every Python process that has this folder in PYTHONPATH: ranks and servers."""

from tests.simulated_gpu.patches import enable

enable()
