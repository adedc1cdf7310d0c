"""The real CUDA wheels on a stand-in for NVIDIA's driver. See README.md."""
