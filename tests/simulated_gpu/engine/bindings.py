"""CUDA's runtime and NCCL, which vLLM calls through ctypes. Methods have their names in C."""

import ctypes
import os
import tempfile
from datetime import timedelta
from types import ModuleType

import torch
import torch.distributed as dist

from tests.simulated_gpu.device.graphs import kernel
from tests.simulated_gpu.patches import constant

DTYPES = {  # by ncclDataType_t
    1: torch.uint8,
    2: torch.int32,
    4: torch.int64,
    6: torch.float16,
    7: torch.float32,
    9: torch.bfloat16,
}
NCCL_SUM = 0
libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p


def replace_cuda_runtime(wrapper: ModuleType) -> None:
    wrapper.CudaRTLibrary = CudaRuntime


def replace_nccl(wrapper: ModuleType) -> None:
    wrapper.NCCLLibrary = Nccl


class CudaRuntime:
    """With it, a sleep of level 1 keeps the weights in host memory."""

    cudaMemcpy = ctypes.memmove

    def cudaHostAlloc(self, size):
        return libc.malloc(ctypes.c_size_t(size)), 0

    def cudaFreeHost(self, address):
        libc.free(ctypes.c_void_p(address))


class Nccl:
    """A communicator is a group of gloo."""

    __init__ = ncclCommAbort = ncclCommDestroy = ncclGroupStart = ncclGroupEnd = constant()
    ncclGetRawVersion = constant(22907)
    ncclGetVersion = constant("2.29.7")

    def ncclGetUniqueId(self):
        from vllm.distributed.device_communicators.pynccl_wrapper import ncclUniqueId

        return ncclUniqueId.from_buffer_copy(os.urandom(ctypes.sizeof(ncclUniqueId)))

    def ncclCommInitRank(self, size, unique_id, rank):
        store = dist.FileStore(f"{tempfile.gettempdir()}/nccl-{bytes(unique_id)[:8].hex()}", size)
        return dist.ProcessGroupGloo(store, rank, size, timedelta(minutes=3))

    @kernel
    def ncclAllReduce(self, source, target, count, dtype, operation, group, stream):
        assert operation == NCCL_SUM, "the simulated NCCL only sums"
        total = tensor_at(target, count, dtype)
        total.copy_(tensor_at(source, count, dtype))
        group.allreduce(total).wait()

    @kernel
    def ncclAllGather(self, source, target, count, dtype, group, stream):
        parts = tensor_at(target, count * group.size(), dtype).split(count)
        group.allgather([[x.data for x in parts]], [tensor_at(source, count, dtype)]).wait()

    def ncclBroadcast(self, source, target, count, dtype, root, group, stream):
        group.broadcast(tensor_at(target, count, dtype), root).wait()


def tensor_at(pointer: ctypes.c_void_p, count: int, nccl_dtype: int) -> torch.Tensor:
    dtype = DTYPES[nccl_dtype]
    data = (ctypes.c_char * (count * dtype.itemsize)).from_address(pointer.value)
    return torch.frombuffer(data, dtype=dtype)
