"""Values for vLLM's own all-reduce. NCCL's collectives are in driver/nccl.cpp."""

from types import ModuleType

import torch
from torch import Tensor
from vllm.distributed import get_tp_group

from tests.cuda_wheels.values.serving import serve


def serve_reduce(_module: ModuleType) -> None:
    serve("_C_custom_ar::all_reduce", all_reduce, is_costly=True)


def all_reduce(_communicator: int, summand: Tensor, output: Tensor, *_buffer: int) -> None:
    """The real kernel reads the other GPUs' memory, which the stand-in does not share."""
    total = summand.to(torch.float32, copy=True)
    torch.distributed.all_reduce(total, group=get_tp_group().cpu_group)
    output.copy_(total)
