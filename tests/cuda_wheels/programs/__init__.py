"""Programs that tests start in the CUDA environment, which has no pytest."""
