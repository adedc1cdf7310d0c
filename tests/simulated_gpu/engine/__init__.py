"""What vLLM needs beyond PyTorch: its CUDA platform, kernels, Triton, sleep and NCCL."""
