"""Estimates how long GPUs take to exchange weights, gradients and activations.

None of these figures was measured.
"""

from typing import NamedTuple

from rlzoo.memory.formulas import Setting, Shape
from rlzoo.models.gpu_specs import Gpu

# NCCL reaches this share of NVLink's line rate (github.com/NVIDIA/nccl-tests/issues/212).
NVLINK_EFFICIENCY = 0.8
# Bytes per second between GPUs without NVLink (github.com/NVIDIA/nccl-tests/issues/178).
PCIE_BANDWIDTH = 20e9
# Bytes per second between machines. This assumes one 400 Gbit/s adapter per machine, running at
# 80%.
NETWORK_BANDWIDTH = 40e9
# The assumed bytes per second between a GPU and host memory that is not pinned.
HOST_BANDWIDTH = 10e9
# The assumed latency, in seconds, of an all-reduce of a few bytes within a machine.
NVLINK_LATENCY = 8e-6
PCIE_LATENCY = 25e-6
# DDP and FSDP overlap communication with computation. The time saved is assumed to be `OVERLAP *
# min(communication time, computation time)`. With DeepSpeed nothing overlaps, because
# `rlzoo.DeepSpeed` turns `overlap_comm` off.
OVERLAP = 0.8


class Traffic(NamedTuple):
    """Bytes that a trainer gathers or scatters over all ranks. An all-reduce counts twice."""

    forward: float = 0  # bytes for the forward pass of each microbatch
    backward: float = 0  # bytes for the backward pass of each microbatch
    update: float = 0  # bytes for each optimizer step
    weight_sync: float = 0  # bytes that are gathered to send the weights to the engine


def link_bandwidth(gpu: Gpu) -> float:
    """Returns the bytes per second between the GPUs of a machine."""
    return PCIE_BANDWIDTH if gpu.nvlink is None else NVLINK_EFFICIENCY * gpu.nvlink


def ring_seconds(size: float, ranks: int, bandwidth: float) -> float:
    """Returns the seconds to gather or scatter a tensor of `size` bytes over a ring of ranks."""
    return size * (ranks - 1) / ranks / bandwidth


def engine_exchange_seconds(shape: Shape, gpu: Gpu, devices: int, tokens: float) -> float:
    """Estimates the all-reduce seconds per forward pass of a tensor-parallel engine.

    Each layer sums its hidden states twice, in bfloat16 (arXiv:1909.08053 section 3).
    """
    if devices == 1:
        return 0
    latency = PCIE_LATENCY if gpu.nvlink is None else NVLINK_LATENCY
    all_reduce = 2 * ring_seconds(2 * shape.width * tokens, devices, link_bandwidth(gpu))
    return 2 * shape.layers * (latency + all_reduce)


def trainer_traffic(shape: Shape, setting: Setting) -> Traffic:
    """Returns the bytes that a strategy exchanges for one model (arXiv:1910.02054 section 7).

    DeepSpeed's stage 2 all-reduces gradients (`use_multi_rank_bucket_allreduce`), whereas the paper
    scatters them. DDP sums gradients in the dtype in which it stores the weights. In `bf16-mixed`,
    FSDP sums them in float32, and a weight sync gathers its weights as they are stored.
    """
    trained = shape.parameters if setting.adapters is None else setting.adapters
    weights = setting.linear_bytes * shape.parameters
    gradients = setting.linear_bytes * trained
    exact_gradients = setting.bytes_per_weight * trained
    fsdp_gradients = 4 * trained if setting.is_mixed else exact_gradients
    stored = setting.bytes_per_weight * shape.parameters
    return {
        "ddp": Traffic(update=2 * exact_gradients),
        "zero1": Traffic(update=3 * gradients),
        "zero2": Traffic(backward=2 * gradients, update=gradients),
        "zero3": Traffic(forward=weights, backward=weights + gradients, weight_sync=weights),
        "fsdp": Traffic(forward=weights, backward=weights + fsdp_gradients, weight_sync=stored),
    }[setting.sharding]


def waiting_seconds(size: float, computing: float, setting: Setting, gpu: Gpu) -> float:
    """Returns the seconds that communication between ranks adds to the trainer's compute.

    Args:
        size: bytes, as in `Traffic`.
        computing: seconds of the passes.
    """
    bandwidth = link_bandwidth(gpu)
    if setting.nodes > 1:
        bandwidth = min(bandwidth, NETWORK_BANDWIDTH)
    seconds = ring_seconds(size, setting.ranks, bandwidth)
    if setting.offload:
        seconds += size / setting.ranks / HOST_BANDWIDTH
    overlap = OVERLAP if setting.sharding in ("ddp", "fsdp") else 0
    return seconds - overlap * min(seconds, computing)
