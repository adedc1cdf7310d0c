"""Every item of `make gpu-check` passes with small sizes, and with them every test marked `gpu`."""

import json
import os
import sys
from pathlib import Path

import pytest

from rlzoo_bench.gpu import gpu_check
from rlzoo_bench.gpu._gpu_items import ITEMS
from rlzoo_bench.gpu._gpu_workspace import Pytest
from tests.helpers.forked_popen import run_launcher
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.engine import shortcuts
from tests.simulated_gpu.memory import set_capacity, set_total_memory
from tests.simulated_gpu.patches import NUM_GPUS, ROOT
from tests.simulated_gpu.short_runs import scale_to_tiny_policy, short_rows

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.vllm, pytest.mark.deepspeed]
MEMORY = 10**10  # of a GPU; vLLM makes an object for each block of its share


@pytest.mark.parametrize("number", ITEMS)
def test_item_passes(number, tmp_path):
    folder = tmp_path / "item"
    folder.mkdir()
    run_on_simulated_gpu(run_item, number, folder)
    report = json.loads((folder / "report.json").read_text())
    print(report)
    assert gpu_check.status(report) == "ok", report["wrong"]


def run_item(number: int, folder: Path) -> None:
    """As the command does in the item's process, but without a limit of time."""
    set_total_memory(MEMORY)
    os.environ |= {"SIMULATED_GPU_BYTES": str(MEMORY), "SIMULATED_GPU_QUICK": "1"}
    adapt_simulation(number)
    with short_rows():
        gpu_check.on_item(number, folder, NUM_GPUS, small=True)


def adapt_simulation(number: int) -> None:
    if number == 2:  # With every sum split and rounded, a gradient's norm misses its tolerance.
        os.environ["SIMULATED_GPU_PARTS"] = "1"
    elif number == 12:  # Equal requests must round alike, but do not fit into one small batch.
        os.environ["SIMULATED_GPU_PARTS"] = "1"
    elif number == 23:  # The small policy has to fill the GPU.
        scale_to_tiny_policy()
        set_capacity(1e8)
    elif number == 25:  # vLLM's Qwen3-VL relies on zeros after a sleep.
        os.environ["SIMULATED_GPU_FILL"] = "0"
    elif number == 27:
        # An update can only interrupt the calls of later rollout steps if the batch has room for
        # them. The oldest step goes first, and its 16 episodes would fill a batch of 8.
        shortcuts.MAX_ROWS = 32


def collect(*arguments: str) -> list[str]:
    """The ids of the tests that are marked `gpu`."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-n", "0", "-m", "gpu"]
    lines = run_launcher([*command, *arguments], ROOT).splitlines()
    return [line for line in lines if line.startswith("tests/") and "::" in line]


def test_each_test_for_gpus_is_in_one_item():
    checks = [item.check for item in ITEMS.values() if isinstance(item.check, Pytest)]
    in_items = [test for check in checks for test in collect(*check.arguments("cuda"))]
    assert sorted(in_items) == sorted(collect())
