"""Two GPUs share one engine of vLLM. With each strategy and feature, a run trains, resumes, and
agrees with its replay on the CPU.

Partial rollouts and `extend_rollouts` exclude each other, so a strategy has two runs of the tiny
policy. A mixture of experts and a hybrid with recurrent layers have one each.
"""

import os
from typing import NamedTuple
from unittest import mock

import pytest

from tests.simulated_gpu.commands import run_forked
from tests.simulated_gpu.replays import (
    GVM,
    TRAINING,
    assert_agrees_with_replay,
    logged,
    save_family,
    save_start,
)
from tests.simulated_gpu.short_runs import SMALL_VLLM

pytestmark = [pytest.mark.slow, pytest.mark.vllm, pytest.mark.heavy]

UPDATES = 2


class Features(NamedTuple):
    shared: tuple[str, ...]  # The replay has these settings too.
    generation: tuple[str, ...]
    # Each of these metrics exceeds its value in some step if the features have an effect.
    minimums: dict[str, float]
    # None is the tiny policy.
    family: str | None = None


FAMILIES = {
    "qwen3_moe": {"num_hidden_layers": 1, "head_dim": 32},
    "qwen3_5_text": {
        "layer_types": ["linear_attention", "full_attention"],
        "head_dim": 32,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 16,
        "linear_value_head_dim": 16,
    },
}
FEATURES = {
    "lora_partial_gvm": Features(
        shared=("algo=grpo", "algo.kl_coef=0.01", "+model.lora.r=4"),
        generation=(*GVM, "partial_rollout_tokens=2"),
        minimums={"partial/old_tokens": 0, "responses/pilot": 0},
    ),
    "critic_extend_dynamic": Features(
        shared=(
            "algo=tests.simulated_gpu.branching.BranchingPPO",
            "datamodule.responses_per_prompt=2",
            "datamodule.responses_per_step=8",
        ),
        generation=("sampler=dynamic", "sampler.max_rounds=2"),
        minimums={"added/num_rollouts": 0, "rounds": 1},
    ),
    "experts_offloaded": Features(
        shared=("algo=grpo",),
        generation=(*GVM, "datamodule.offload_trainer=true"),
        minimums={"forward/planning": 0, "time/offload": 0},
        family="qwen3_moe",
    ),
    "recurrent": Features(("algo=grpo",), GVM, {"forward/planning": 0}, "qwen3_5_text"),
}
STRATEGIES = {
    "ddp": ("strategy=ddp",),
    "zero2": ("strategy=deepspeed_zero2",),
    "zero3": ("strategy=deepspeed_zero3",),
    "fsdp": ("strategy=fsdp",),
}
CASES = [(strategy, features) for strategy in STRATEGIES for features in FEATURES]


def start_of(folder, features):
    return folder / (FEATURES[features].family or "start")


def shared_settings(folder, features):
    settings = (*TRAINING, *FEATURES[features].shared, f"model.path={start_of(folder, features)}")
    # A later value of a key replaces an earlier one.
    return list({setting.partition("=")[0]: setting for setting in settings}.values())


def run_dir_of(folder, strategy, features):
    return folder / f"{strategy}-{features}" / "run"


def commands_of(folder, strategy, features):
    """Returns the command of the first update, and the one that resumes it."""
    command = (
        "rlzoo.run",
        f"run_dir={run_dir_of(folder, strategy, features)}",
        *shared_settings(folder, features),
        *FEATURES[features].generation,
        *STRATEGIES[strategy],
        *("trainer=gpu", "trainer.devices=2", *SMALL_VLLM, "engine.tensor_parallel=2"),
    )
    first = (*command, "limits.max_updates=1")
    resumed = (*command, f"limits.max_updates={UPDATES}", "ckpt_path=last")
    return first, resumed


@pytest.fixture(scope="module")
def folder(request, tmp_path_factory):
    """Makes the runs of the selected cases, of which those of a strategy share their imports."""
    folder = tmp_path_factory.mktemp("tensor_parallel")
    # Most of the time goes into collective calls, of which each layer makes several.
    save_start(folder / "start", num_layers=1)
    for family, changes in FAMILIES.items():
        save_family(folder / family, family, **changes)
    cases = [item.callspec.params for item in request.session.items if item.path == request.path]
    # The case `tensor_parallel` of test_vllm_training.py has vLLM's own kernels for sampling.
    with mock.patch.dict(os.environ, SIMULATED_GPU_QUICK="1"):
        # All cases together would come close to the time limit of a call.
        for strategy in {case["strategy"] for case in cases}:
            own = [case for case in cases if case["strategy"] == strategy]
            run_forked(*(command for case in own for command in commands_of(folder, **case)))
    return folder


@pytest.mark.parametrize(("strategy", "features"), CASES)
def test_resumed_run_agrees_with_replay_on_the_cpu(strategy, features, folder):
    run_dir = run_dir_of(folder, strategy, features)
    assert logged(run_dir, "updates")[-1] == UPDATES
    for name, minimum in FEATURES[features].minimums.items():
        assert max(logged(run_dir, name)) > minimum, name
    start = start_of(folder, features)
    assert_agrees_with_replay(run_dir, start, shared_settings(folder, features))
