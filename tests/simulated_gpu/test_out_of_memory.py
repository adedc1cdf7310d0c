"""A GPU with less memory than the forecast reads: the rehearsal, and errors after it."""

import gc
import json
import os
import re
from pathlib import Path
from unittest import mock

import lightning
import pytest
import torch

from rlzoo.logs.progress import ProgressBars
from rlzoo.loop import memory_fit_check
from rlzoo.memory.oom_fallbacks import Reductions
from tests.helpers import forked, warm
from tests.helpers.torchrun import variables_of_rank
from tests.loop.out_of_memory import (
    assert_close_runs,
    column,
    fail,
    initial_weights,
    saved_reductions,
)
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.memory import set_capacity
from tests.simulated_gpu.short_runs import (
    LEARNS,
    QUICK,
    STEP,
    assert_same_run,
    learn,
    scale_to_tiny_policy,
)

pytestmark = pytest.mark.slow

RUN = (  # whose activations take more memory than weights, gradients and Adam's states
    *QUICK,
    "trainer.precision=32-true",
    "model.gradient_checkpointing=auto",
    "datamodule.prompts_per_epoch=16",
    "datamodule.max_prompt_tokens=48",
    "datamodule.responses_per_step=32",
    "limits.max_responses=64",
    "+algo.optimizer.eps=1e-3",  # else Adam makes whole steps of rounding errors
    "lr=1e-3",
)
STATES = 16 * 895_000  # bytes of the tiny policy's weights, gradients and Adam's states


def forecast_bytes(run_dir: Path) -> float:
    """Of an update's tensors, without the tiles of logits, which the tiny policy never fills."""
    parts = json.loads((run_dir / "forecast.json").read_text())["on_paper"]["training"]
    return sum(parts.values()) - parts["process"] - parts["logits"]


def settings_of(run_dir: Path) -> list[str]:
    return str(Reductions(**saved_reductions(run_dir))).split()


def assert_close_to_run_with_its_settings(run_dir: Path, *options: str) -> None:
    learn(run_dir.with_name("configured"), *options, *settings_of(run_dir))
    assert_close_runs(run_dir, run_dir.with_name("configured"), initial_weights())


def test_rehearsal_changes_no_result(tmp_path):
    run_on_simulated_gpu(train_with_and_without_rehearsal, tmp_path)
    assert_same_run(tmp_path / "with", tmp_path / "without")
    assert column(tmp_path / "with", "time/rehearsal", "ledger.csv")
    assert not column(tmp_path / "without", "time/rehearsal", "ledger.csv")


def train_with_and_without_rehearsal(folder: Path) -> None:
    scale_to_tiny_policy()
    options = (*QUICK, "algo=ppo", "+model.lora.r=4", "+model.lora.dropout=0.1", "lr=1e-2")
    with mock.patch.object(ProgressBars, "phase", autospec=True, side_effect=ProgressBars.phase):
        learn(folder / "with", *options)
        assert "testing GPU memory" in [call.args[1] for call in ProgressBars.phase.call_args_list]
    with mock.patch("rlzoo.loop.lightning.rehearse"):
        learn(folder / "without", *options)


def test_card_with_70_percent_of_the_forecast_trains_and_resumes(tmp_path):
    run_on_simulated_gpu(train_on_a_small_card, tmp_path)


def train_on_a_small_card(folder: Path) -> None:
    scale_to_tiny_policy()
    learn(folder / "large", *RUN, "limits.max_responses=32")
    assert not saved_reductions(folder / "large")
    set_capacity(0.7 * forecast_bytes(folder / "large"))
    output = learn(folder / "small", *RUN, "limits.max_responses=32")
    assert "largest update does not fit" in " ".join(output.split())
    reductions = saved_reductions(folder / "small")
    assert reductions.keys() == {"tokens_per_microbatch"}
    assert not column(folder / "small", "out_of_memory", "ledger.csv")
    set_capacity(1e10)
    learn(folder / "small", *RUN, "ckpt_path=last")
    assert saved_reductions(folder / "small") == reductions
    assert_close_to_run_with_its_settings(folder / "small", *RUN)


@pytest.mark.heavy
def test_size_of_the_user_stays_or_is_refused_with_one_that_fits(tmp_path):
    run_on_simulated_gpu(train_with_a_fixed_size, tmp_path)


def train_with_a_fixed_size(folder: Path) -> None:
    scale_to_tiny_policy()
    fixed = (*RUN, "limits.max_responses=32", "algo.tokens_per_microbatch=4096")
    learn(folder / "large", *fixed)
    set_capacity(0.7 * forecast_bytes(folder / "large"))
    learn(folder / "recomputes", *fixed)
    assert saved_reductions(folder / "recomputes") == {"gradient_checkpointing": True}
    fixed = (*fixed, "model.gradient_checkpointing=false")
    with mock.patch.object(warm, "SMALL", warm.SMALL[:-1]):  # without the verifier's setting
        message = warm.refused(folder / "refused", *STEP, *LEARNS, *fixed)
    assert not (folder / "refused/rollouts").exists()
    (advice,) = re.findall(r"4096 was set explicitly.* Set (\S+), or auto", message)
    learn(folder / "advised", *fixed, advice)
    assert not saved_reductions(folder / "advised")


@pytest.mark.heavy
def test_trainer_moves_to_host_memory_if_the_engine_needs_its_room(tmp_path):
    run_on_simulated_gpu(train_beside_a_large_engine, tmp_path)


def train_beside_a_large_engine(folder: Path) -> None:
    """The engine has room beside the weights, but not beside Adam's states too."""
    from rlzoo.engines.transformers.engine import TransformersEngine

    def wake(engine):
        if getattr(engine, "cache", None) is None:
            if torch.cuda.mem_get_info()[0] < 4 * STATES:
                fail(source="vllm")
            engine.cache = torch.empty(4 * STATES, dtype=torch.uint8, device="cuda")
        original_wake(engine)

    def sleep(engine):
        engine.cache = None
        original_sleep(engine)

    scale_to_tiny_policy()
    original_wake, original_sleep = TransformersEngine.wake, TransformersEngine.sleep
    TransformersEngine.wake, TransformersEngine.sleep = wake, sleep
    set_capacity(4.8 * STATES)
    options = (*QUICK, "trainer.precision=32-true", "datamodule.max_prompt_tokens=48")
    learn(folder / "rehearsed", *options)
    gc.collect()
    with mock.patch("rlzoo.loop.lightning.rehearse"):
        output = learn(folder / "later", *options)
    assert "out of GPU memory during a weight sync" in " ".join(output.split())
    gc.collect()
    with mock.patch.object(warm, "SMALL", warm.SMALL[:-1]):  # without the verifier's setting
        message = warm.refused(
            folder / "refused", *STEP, *LEARNS, *options, "offload_trainer=false"
        )
    assert "offload_trainer=true" in message and not (folder / "refused/rollouts").exists()
    gc.collect()
    set_capacity(5.05 * STATES)  # it fits, but not with the rehearsal's margin
    learn(folder / "narrow", *options, "offload_trainer=false")
    gc.collect()
    set_capacity(4.4 * STATES)  # no room beside the weights either
    learn(folder / "start", *options)
    for name in ("rehearsed", "later", "start"):
        assert saved_reductions(folder / name)["offload_trainer"]
    assert not column(folder / "rehearsed", "out_of_memory", "ledger.csv")


class TakesMemory(lightning.Callback):
    """Another process takes memory after the rehearsal."""

    def __init__(self, capacity):
        self.capacity = capacity

    def on_train_epoch_start(self, trainer, algo):
        set_capacity(self.capacity)


@pytest.mark.heavy
def test_memory_that_is_taken_later_loses_nothing(tmp_path):
    run_on_simulated_gpu(train_while_memory_is_taken, tmp_path)


def train_while_memory_is_taken(folder: Path) -> None:
    scale_to_tiny_policy()
    options = (*RUN, "algo.kl_coef=0.1", "sampler=gvm", "sampler.pilots=2")
    taken = (f"+callbacks.other._target_={__name__}.TakesMemory",)
    learn(folder / "small", *options, *taken, f"+callbacks.other.capacity={1.8 * STATES}")
    assert column(folder / "small", "out_of_memory", "ledger.csv")
    set_capacity(1e10)
    assert_close_to_run_with_its_settings(folder / "small", *options)


@pytest.mark.heavy
@pytest.mark.sweep("fsdp")
@pytest.mark.parametrize("sharding", ["ddp", "fsdp"])
def test_two_ranks_step_down_together_if_one_lacks_memory(sharding, tmp_path):
    """Sharded ranks do so without any error."""
    for run_dir in (tmp_path / "large", tmp_path / "small"):
        run_on_simulated_gpu(train_on_unequal_cards, forked.free_port(), sharding, run_dir, ranks=2)
    assert saved_reductions(tmp_path / "small").keys() == {"tokens_per_microbatch"}
    assert_close_runs(tmp_path / "small", tmp_path / "large", initial_weights())


def train_on_unequal_cards(rank: int, port: int, sharding: str, run_dir: Path) -> None:
    scale_to_tiny_policy()
    os.environ |= variables_of_rank(rank, port)
    options = (*RUN, "trainer.devices=2", f"strategy={sharding}", "limits.max_responses=32")
    is_small = rank == 1 and run_dir.name == "small"
    if is_small:
        set_capacity(0.7 * forecast_bytes(run_dir.with_name("large")))
    errors = []
    run_pass = memory_fit_check.run_pass

    def record_error(*arguments):
        try:
            run_pass(*arguments)
        except torch.OutOfMemoryError as error:
            errors.append(str(error))
            raise

    memory_fit_check.run_pass = record_error
    learn(run_dir, *options)
    assert bool(errors) == (is_small and sharding == "ddp")
