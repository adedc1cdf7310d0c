"""Lists the specifications of GPUs, and finds those of the installed one."""

import re
from collections.abc import Sequence
from typing import NamedTuple

import torch

from rlzoo.models.nvlink import has_nvlink


class Gpu(NamedTuple):
    """A GPU's specifications: `memory` as torch reports it, the rest from the data sheet."""

    name: str  # a substring of the device's name
    memory: float  # bytes
    bandwidth: float | None = None  # bytes per second; None if it is unknown
    # peak FLOPs per second for dense bfloat16, with float32 accumulation
    peak: float | None = None
    is_integrated: bool = False  # whether the GPU shares the host's memory
    # NVLink bandwidth, in bytes per second in one direction. None if NVLink does not necessarily
    # connect all GPUs of a machine.
    nvlink: float | None = None
    # The peak FLOPs per second in float32, without tensor cores. It is None if `peak` is.
    float32_peak: float | None = None


GPUS = {
    "gb200": Gpu("GB200", 197.6e9, 8.0e12, 2500e12, nvlink=900e9, float32_peak=80e12),
    "gh200": Gpu("GH200", 101.5e9, 4.0e12, 989e12, float32_peak=67e12),  # 96 GB
    "gh200_144gb": Gpu("GH200", 153.0e9, 4.9e12, 989e12, float32_peak=67e12),
    # The GB10's bfloat16 peak is derived from its published peak for sparse FP4.
    "gb10": Gpu("GB10", 128.5e9, 0.273e12, 125e12, is_integrated=True, float32_peak=31e12),
    "b200": Gpu("B200", 191.0e9, 8.0e12, 2250e12, nvlink=900e9, float32_peak=75e12),
    "h200": Gpu("H200", 150.0e9, 4.8e12, 989e12, nvlink=450e9, float32_peak=67e12),
    "h200_nvl": Gpu("H200 NVL", 150.0e9, 4.8e12, 835e12, float32_peak=60e12),
    "h100_pcie": Gpu("H100 PCIe", 85.0e9, 2.0e12, 756e12, float32_peak=51e12),
    "h100_nvl": Gpu("H100 NVL", 100.0e9, 3.9e12, 835e12, float32_peak=60e12),
    "h100": Gpu("H100", 85.0e9, 3.35e12, 989e12, nvlink=450e9, float32_peak=67e12),
    "a100": Gpu("A100", 85.0e9, 2.0e12, 312e12, nvlink=300e9, float32_peak=19.5e12),  # 80 GB
    "a100_40gb": Gpu("A100", 42.3e9, 1.56e12, 312e12, nvlink=300e9, float32_peak=19.5e12),
    "a40": Gpu("A40", 47.7e9, 0.696e12, 150e12, float32_peak=37.4e12),
    "a6000": Gpu("A6000", 51.0e9, 0.768e12, 155e12, float32_peak=38.7e12),
    "l40s": Gpu("L40S", 47.7e9, 0.864e12, 362e12, float32_peak=91.6e12),
    "l4": Gpu("L4", 23.6e9, 0.3e12, 121e12, float32_peak=30.3e12),
    "a10g": Gpu("A10G", 23.7e9, 0.6e12, 70e12, float32_peak=35e12),
    # The T4 has no bfloat16. Its peak of 65e12 is for float16, in which rlzoo does not train.
    "t4": Gpu("T4", 15.8e9, 0.32e12),
    "rtx3090": Gpu("RTX 3090", 25.4e9, 0.936e12, 71e12, float32_peak=35.6e12),
    "rtx4090": Gpu("RTX 4090", 25.4e9, 1.008e12, 165e12, float32_peak=82.6e12),
    "rtx5090": Gpu("RTX 5090", 33.7e9, 1.792e12, 209.5e12, float32_peak=104.8e12),
    "rtx_pro_6000": Gpu("RTX PRO 6000", 102.0e9, 1.792e12, 503.8e12, float32_peak=125e12),
}
# Matches GPU partitions and slower variants, to which the figures in `GPUS` do not apply.
OTHER_VERSIONS = r"\b(MIG|Laptop|Max-Q)\b"
# Matches the names of plug-in GPU cards, which have NVLink only with optional bridges.
PLUG_IN_CARDS = r"\b(PCIe|PCIE|NVL)\b"
# The bytes per second of NVLink on a GPU for which `GPUS` has none: those of an A6000's bridge.
BRIDGE_BANDWIDTH = 56e9


def find_gpu(name: str, memory: float = 0) -> Gpu:
    """Looks up a GPU in `GPUS` by name and memory. An unlisted GPU gets no speed figures."""
    gpus = [gpu for gpu in GPUS.values() if re.search(rf"\b{gpu.name}\b", name)]
    if not gpus or re.search(OTHER_VERSIONS, name):
        return Gpu(name, memory)
    nearest = min(gpus, key=lambda gpu: (-len(gpu.name), abs(gpu.memory - memory)))
    nvlink = None if re.search(PLUG_IN_CARDS, name) else nearest.nvlink
    return nearest._replace(memory=memory, nvlink=nvlink)


def installed_gpu(memory: float, device_ids: Sequence[int] = (0,)) -> Gpu:
    """Returns the specifications of the first of a run's GPUs, given its memory in bytes.

    NVML says whether NVLink connects these GPUs. If it cannot, the name decides.
    """
    index = device_ids[0]
    gpu = find_gpu(torch.cuda.get_device_name(index), memory)
    is_linked = has_nvlink(device_ids)
    if is_linked is not None:
        gpu = gpu._replace(nvlink=(gpu.nvlink or BRIDGE_BANDWIDTH) if is_linked else None)
    is_integrated = getattr(torch.cuda.get_device_properties(index), "is_integrated", False)
    return gpu._replace(is_integrated=gpu.is_integrated or bool(is_integrated))


def peak_of(device: torch.device, precision: str) -> float | None:
    """Returns the device's peak speed in 1e12 operations per second.

    The result is None for a CPU, for a GPU whose peak is unknown, and for float32.

    Args:
        precision: Lightning's name for the precision, such as "bf16-mixed".
    """
    if device.type != "cuda" or not precision.startswith(("bf16", "16")):
        return None
    peak = find_gpu(torch.cuda.get_device_name(device)).peak
    return peak and peak / 1e12
