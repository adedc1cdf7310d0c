"""What a user with one GPU does first."""

import pytest

from tests.cuda_wheels.commands import run
from tests.cuda_wheels.machine import Machine
from tests.cuda_wheels.training import DOCTOR

ATTENTION = {"H100": "_vllm_fa3_C::fwd", "A100": "_vllm_fa2_C::varlen_fwd"}


@pytest.mark.parametrize("gpu", ATTENTION)
def test_doctor_passes(gpu, tmp_path):
    outcome = run(DOCTOR, tmp_path, Machine(gpu)).check()
    assert "1 GPU, engine=vllm" in outcome.output
    assert "2 updates of GRPO with GVM, slept, synced, saved" in outcome.output
    assert "resumed, made update 3" in outcome.output
    assert {ATTENTION[gpu], "a replayed graph"} <= outcome.calls["used"]
