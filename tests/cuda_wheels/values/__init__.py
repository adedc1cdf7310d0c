"""Computes on the CPU what precompiled kernels would. It runs in the CUDA environment."""
