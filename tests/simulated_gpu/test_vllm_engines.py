"""An engine runs on its trainer's GPU, gives its memory back, and can be followed by another.

Each program is a real process, since its exit is tested too.
"""

import os
import subprocess
import sys

import pytest
import torch

from tests.helpers.warm import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.vllm]


def run_program(*arguments):
    if torch.backends.cuda.is_built():
        pytest.skip("the simulated GPU needs a CPU build of PyTorch")
    command = [sys.executable, "-m", "tests.simulated_gpu", "tests.simulated_gpu.vllm_programs"]
    done = subprocess.run(
        [*command, *map(str, arguments)],
        cwd=ROOT,
        env=os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "0,1"},
        capture_output=True,
        text=True,
        timeout=1200,
    )
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr and "a second time" not in done.stderr, done.stderr


@pytest.mark.parametrize("count", [3, pytest.param(10, marks=pytest.mark.heavy)])
def test_engines_follow_each_other_on_any_gpu(count, tmp_path):
    run_program("engines_in_turn", tmp_path, count)


@pytest.mark.heavy
def test_alibi_survives_a_sleep(tmp_path):
    run_program("sleep_with_alibi", tmp_path)


@pytest.mark.heavy
@pytest.mark.parametrize("strategy, gpus", [("auto", "1"), ("ddp", "10"), ("zero2", "01")])
def test_validation_after_fit_starts_a_second_engine(strategy, gpus, tmp_path):
    run_program("fit_and_validate", tmp_path, strategy, *gpus)
