"""vLLM's GPU worker returns the experts that the trainer replays."""

import os
from unittest import mock

import pytest

from tests.simulated_gpu.commands import run_forked
from tests.simulated_gpu.replays import GVM, TRAINING, logged, save_family
from tests.simulated_gpu.short_runs import SMALL_VLLM

pytestmark = [pytest.mark.slow, pytest.mark.vllm, pytest.mark.heavy]


def test_tensor_parallel_engine_returns_routes(tmp_path):
    # The first layer has no experts, and the second step follows a sleep and a weight sync.
    model = save_family(tmp_path / "model", "qwen3_moe", head_dim=32, mlp_only_layers=[0])
    run_dir = tmp_path / "run"
    command = (
        *("rlzoo.run", f"run_dir={run_dir}", f"model.path={model}", *TRAINING, *GVM, *SMALL_VLLM),
        *("trainer=gpu", "trainer.devices=2", "strategy=fsdp", "engine.tensor_parallel=2"),
        *("algo.routing_replay=true", "limits.max_updates=2"),
        # rlzoo ends some responses at a stop string, before vLLM would return their routes.
        "datamodule.stop=[e,a,'1','2','3']",
    )
    with mock.patch.dict(os.environ, SIMULATED_GPU_QUICK="1"):
        run_forked(command)
    # Unrelated routes would differ in five of six choices.
    shares = logged(run_dir, "routing/differing")
    assert len(shares) == 2 and max(shares) < 0.1
    assert max(logged(run_dir, "logprob_gap/mean")) < 0.02
