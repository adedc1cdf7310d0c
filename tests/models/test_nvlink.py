"""NVML decides whether a machine's GPUs have NVLink, and their name only if it cannot."""

import sys
from types import SimpleNamespace

import pytest
import torch

from rlzoo.memory.speed import with_known_speed
from rlzoo.models.gpu_specs import BRIDGE_BANDWIDTH, installed_gpu

# The physical GPUs that the process sees, in its order.
VISIBLE = (2, 3, 0, 1)
BOARD = "NVIDIA H100 80GB HBM3"


def nvml_with(linked: int) -> SimpleNamespace:
    """Returns NVML for GPUs that are linked in groups of `linked`. With 0, it has no driver."""

    def start():
        if not linked:
            raise OSError("Driver Not Loaded")

    return SimpleNamespace(
        NVMLError=OSError,
        NVML_P2P_STATUS_OK=0,
        NVML_P2P_CAPS_INDEX_NVLINK=2,
        nvmlInit=start,
        nvmlShutdown=lambda: None,
        nvmlDeviceGetHandleByUUID={f"GPU-{i}": i for i in VISIBLE}.get,
        nvmlDeviceGetP2PStatus=lambda one, other, _: int(one // linked != other // linked),
    )


@pytest.mark.parametrize(
    ("name", "nvml", "devices", "expected"),
    [
        (BOARD, nvml_with(4), range(4), 450e9),
        (BOARD, nvml_with(1), range(4), None),
        (BOARD, nvml_with(3), range(2), None),
        (BOARD, nvml_with(0), range(4), 450e9),
        (BOARD, None, range(4), 450e9),
        ("NVIDIA RTX A6000", nvml_with(2), range(2), BRIDGE_BANDWIDTH),
        ("NVIDIA RTX A6000", nvml_with(2), range(4), None),
        ("NVIDIA RTX A6000", nvml_with(2), range(1), None),
        ("NVIDIA RTX A6000", nvml_with(2), [0, 2], None),
        ("NVIDIA H800", nvml_with(4), range(8), BRIDGE_BANDWIDTH),
    ],
)
def test_links_of_the_runs_gpus_decide(name, nvml, devices, expected, monkeypatch):
    gpus = [SimpleNamespace(name=name, uuid=i) for i in VISIBLE]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(gpus))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: gpus[index])
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    monkeypatch.delenv("NCCL_P2P_LEVEL", raising=False)
    monkeypatch.setenv("NCCL_P2P_DISABLE", "0")
    assert with_known_speed(installed_gpu(85e9, devices)).nvlink == expected
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    assert installed_gpu(85e9, devices).nvlink is None


def test_specifications_are_those_of_the_chosen_gpu(monkeypatch):
    gpus = [SimpleNamespace(name=name) for name in ("NVIDIA H200", "NVIDIA H200 NVL")]
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: gpus[index])
    assert installed_gpu(150e9, [1]).peak < installed_gpu(150e9).peak
