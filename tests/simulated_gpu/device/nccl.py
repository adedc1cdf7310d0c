"""A process group of the backend "nccl" is one of gloo that takes CUDA tensors only."""

from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C import DispatchKey, DispatchKeySet
from torch._ops import OpOverload
from torch.distributed import distributed_c10d as c10d
from torch.utils._pytree import tree_leaves

from tests.simulated_gpu.device.backend import Rule
from tests.simulated_gpu.device.kernels import operation_names, use_cpu_kernel
from tests.simulated_gpu.patches import constant

COLLECTIVES = torch.library.Library("c10d", "IMPL")


def replace_process_groups() -> None:
    create = c10d._new_process_group_helper
    device_of_objects = c10d._get_object_coll_device

    def create_with_gloo(size, rank, ranks, backend, *args, **kwargs):
        kwargs |= {"device_id": None, "backend_options": None}  # which need NCCL
        group, store = create(size, rank, ranks, dist.Backend("gloo"), *args, **kwargs)
        if group in c10d._world.pg_map:
            c10d._world.pg_map[group] = (backend, store)
        return group, store

    c10d._new_process_group_helper = create_with_gloo
    c10d._get_object_coll_device = lambda group=None: (
        "cuda" if is_nccl(group) else device_of_objects(group)
    )
    c10d.ProcessGroupNCCL = c10d.ProcessGroupGloo
    dist.all_reduce = all_reduce
    c10d.default_pg_nccl_timeout = timedelta(minutes=10)  # as in a build for CUDA
    dist.is_nccl_available = c10d.is_nccl_available = constant(True)
    dist.Logger.set_runtime_stats_and_log = constant()  # DDP would time itself by CUDA's events
    torch.cuda.nccl.version = constant((2, 29, 7))
    for name in operation_names("c10d"):
        use_cpu_kernel(name, Rule.MIXES_DEVICES)
        if "barrier" not in name:
            refuse_cpu_tensors(getattr(torch.ops.c10d, name.removeprefix("c10d::")).default)


def is_nccl(group: dist.ProcessGroup | None) -> bool:
    backend, _ = c10d._world.pg_map.get(group or dist.group.WORLD, (None, None))
    return backend == "nccl"


def all_reduce(tensor, op=dist.ReduceOp.SUM, group=None, async_op=False):
    """NCCL averages integers too, as Lightning's `sync_dist` asks it to. gloo does not."""
    if op != dist.ReduceOp.AVG or tensor.is_floating_point() or async_op or not is_nccl(group):
        return c10d.all_reduce(tensor, op, group, async_op)
    c10d.all_reduce(tensor, group=group)
    tensor.div_(dist.get_world_size(group), rounding_mode="trunc")
    return None


def refuse_cpu_tensors(collective: OpOverload) -> None:
    def checked(keys: DispatchKeySet, *args: Any, **kwargs: Any) -> Any:
        groups = (x for x in args if isinstance(x, torch.ScriptObject) and "ProcessGroup" in str(x))
        is_on_cpu = any(isinstance(x, torch.Tensor) and x.is_cpu for x in tree_leaves(args))
        if is_on_cpu and any(is_nccl(dist.ProcessGroup.unbox(x)) for x in groups):
            raise RuntimeError("No backend type associated with device type cpu")
        return collective.redispatch(keys.remove(DispatchKey.BackendSelect), *args, **kwargs)

    COLLECTIVES.impl(collective, checked, "BackendSelect", with_keyset=True)
