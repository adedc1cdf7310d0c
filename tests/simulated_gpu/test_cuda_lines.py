"""The list of statements for CUDA, and the records of those that have run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from rlzoo.utils.thread_device import select_gpu
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.cuda_lines import REASONS, cuda_lines
from tests.simulated_gpu.line_records import read_records, record_lines
from tests.simulated_gpu.patches import ROOT

pytestmark = pytest.mark.slow


def test_reasons_cite_statements_that_exist():
    for prefixes in yaml.safe_load(REASONS.read_text()).values():
        for prefix in prefixes:
            path = prefix.partition("::")[0]
            keys = cuda_lines((ROOT / path).read_text(), path)
            assert any(key.startswith(prefix) for key in keys), prefix


@pytest.mark.heavy
def test_fork_and_child_record_only_what_runs(tmp_path):
    run_on_simulated_gpu(check_records, tmp_path)


def check_records(folder: Path) -> None:
    def count() -> int:
        return sum("thread_device.py::select_gpu" in key for key in read_records(folder))

    record_lines(folder)
    select_gpu(None)
    assert count() == 1
    os.environ["SIMULATED_GPU_LINES"] = str(folder)
    program = "import torch; from rlzoo.utils.thread_device import select_gpu; select_gpu(1)"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert count() == 2
