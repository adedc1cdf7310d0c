"""Simulated GPUs: the code for GPUs runs on a machine without one. See README.md.

Every child process imports this module at its start, so functions import their libraries.
"""

import os
import shutil
from collections.abc import Callable
from typing import Any

from tests.simulated_gpu.patches import NUM_GPUS, enable, gpu_names


def run_on_simulated_gpu(function: Callable[..., None], *arguments: Any, ranks: int = 1) -> None:
    """Calls the function in a process that has GPUs, or in several.

    Args:
        function: of a module; with several ranks it gets its rank before the arguments.
        ranks: processes. The machine has as many GPUs, and at least two.

    Raises:
        Exception: it failed in one of them.
    """
    import pytest

    from tests.helpers import forked

    if shutil.which("g++") is None:
        pytest.skip("needs g++, which compiles tests/simulated_gpu/device/backend.cpp")
    forked.on_ranks(call_on_simulated_gpu, (ranks, function, arguments), ranks)


def call_on_simulated_gpu(
    rank: int, ranks: int, function: Callable[..., None], arguments: tuple[Any, ...]
) -> None:
    from rlzoo.models.malloc import keep_freed_memory

    keep_freed_memory()  # as CUDA's allocator does
    os.environ["CUDA_VISIBLE_DEVICES"] = gpu_names(max(ranks, NUM_GPUS))
    enable()
    function(*((rank, *arguments) if ranks > 1 else arguments))
