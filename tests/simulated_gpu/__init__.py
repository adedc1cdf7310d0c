"""A simulated GPU: rlzoo's code for GPUs runs on a machine without one.

Tensors report `cuda:0` and compute on the CPU, and a mix of devices is refused as a GPU refuses it.
It counts the bytes of its tensors (memory.py), and its products round by their shape (products.py).
It cannot show streams, fragmentation, the exact numbers of GPU kernels, NCCL or vLLM.

    def test_scores_on_a_gpu():
        run_on_simulated_gpu(check_scores, "qwen2")  # in a process of its own

    python -m tests.simulated_gpu rlzoo.run trainer=gpu engine=transformers num_threads=1
    python -m tests.simulated_gpu pytest -n 0 tests/models/test_half_precision.py -k cuda
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from typing import Any

import pytest
import torch

from tests.helpers import forked
from tests.simulated_gpu.device_guard import compile_device_guard


def run_on_simulated_gpu(function: Callable[..., None], *arguments: Any, ranks: int = 1) -> None:
    """Calls the function in a process that has GPUs, or in several.

    Args:
        function: of a module; with several ranks it gets its rank before the arguments.
        ranks: processes, and GPUs of the machine.

    Raises:
        Exception: it failed in one of them.
    """
    if torch.backends.cuda.is_built():
        pytest.skip("this build of PyTorch has CUDA: `pytest -m gpu` tests it on a real GPU")
    if shutil.which("g++") is None:
        pytest.skip("needs g++, which compiles tests/simulated_gpu/device_guard.cpp")
    compile_device_guard()
    forked.on_ranks(call_on_simulated_gpu, (ranks, function, arguments), ranks)


def call_on_simulated_gpu(
    rank: int, ranks: int, function: Callable[..., None], arguments: tuple[Any, ...]
) -> None:
    from tests.simulated_gpu.cuda import enable

    enable(num_gpus=ranks)
    function(*((rank, *arguments) if ranks > 1 else arguments))
