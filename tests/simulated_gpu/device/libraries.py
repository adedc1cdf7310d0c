"""Adapts the libraries that compile or load code for a GPU."""

import os
import sys
from types import ModuleType

from tests.simulated_gpu.device.kernels import operation_names, use_cpu_kernel
from tests.simulated_gpu.patches import constant


def uses_dynamo() -> bool:
    return os.environ.get("SIMULATED_GPU_DYNAMO") == "1"


def switch_dynamo(dynamo: ModuleType) -> None:
    dynamo.config.disable = not uses_dynamo()


def hide_cuda_from_bitsandbytes(cuda_specs: ModuleType) -> None:
    """It then loads its library for CPUs, and registers no kernels for CUDA."""
    cuda_specs.get_cuda_specs = constant()
    sys.modules["bitsandbytes.backends.cuda.ops"] = ModuleType("no_kernels")


def register_bitsandbytes(_bitsandbytes: ModuleType) -> None:
    for name in operation_names("bitsandbytes"):
        use_cpu_kernel(name)


def choose_cuda_accelerator(deepspeed: ModuleType) -> None:
    """A forked process has imported DeepSpeed before it had GPUs."""
    from deepspeed.accelerator.cuda_accelerator import CUDA_Accelerator

    deepspeed.accelerator.set_accelerator(CUDA_Accelerator())
