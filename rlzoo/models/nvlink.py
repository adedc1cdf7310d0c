"""Asks NVIDIA's management library (NVML) whether NVLink connects this machine's GPUs."""

import itertools
import os
from collections.abc import Iterable
from importlib import import_module

import torch


def has_nvlink(device_ids: Iterable[int]) -> bool | None:
    """Returns whether every two of these visible GPUs can use NVLink.

    Returns None if there is only one GPU, or if NVML gives no answer. Its Python package,
    nvidia-ml-py, is installed with vLLM.
    """
    if os.environ.get("NCCL_P2P_DISABLE") == "1" or os.environ.get("NCCL_P2P_LEVEL") == "LOC":
        return False
    indices = [index for index in device_ids if index < torch.cuda.device_count()]
    if len(indices) < 2:
        return None
    try:
        nvml = import_module("pynvml")
    except ImportError:
        return None
    # NVML's own indices ignore CUDA_VISIBLE_DEVICES, so the GPUs are found by their UUIDs.
    uuids = [f"GPU-{torch.cuda.get_device_properties(i).uuid}" for i in indices]
    try:
        nvml.nvmlInit()
    except nvml.NVMLError:
        return None
    try:
        pairs = itertools.combinations(map(nvml.nvmlDeviceGetHandleByUUID, uuids), 2)
        states = {nvml.nvmlDeviceGetP2PStatus(*x, nvml.NVML_P2P_CAPS_INDEX_NVLINK) for x in pairs}
    except nvml.NVMLError:
        return None
    finally:
        nvml.nvmlShutdown()
    return states == {nvml.NVML_P2P_STATUS_OK}
