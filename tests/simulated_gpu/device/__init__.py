"""What PyTorch needs of a GPU: devices, memory, kernels, graphs and collectives."""
