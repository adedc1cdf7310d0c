"""Runs stopped or killed again and again end as one left alone does. `python -m rlzoo bench resume`
kills two processes under every strategy, twenty times each."""

import gc
import shutil
from collections.abc import Callable
from pathlib import Path

import hydra
import numpy as np
import pytest
import torch
from lightning import Callback, LightningModule
from safetensors.torch import load_file
from torch import Tensor

from rlzoo.callbacks.preemption import Preempted
from rlzoo.callbacks.state import Run
from rlzoo.errors import UserError
from rlzoo.evaluation.report.runs import rank_seconds
from rlzoo.export import export
from rlzoo.launch.training import train
from rlzoo.logs.loggers import read_rows
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_policy
from rlzoo.utils.conf_folder import conf_dir
from rlzoo_bench.runs.resume import (
    OPTIONS,
    WatchedRun,
    boundaries,
    compare,
    save_state,
    weights,
)
from tests.helpers import warm
from tests.helpers.forked import SERVER, Ranks
from tests.loop.whole_runs import run

STEPS = 3  # the second ends an epoch
SINGLE = (
    *OPTIONS,
    f"limits.max_responses={STEPS * 32}",
    "trainer.devices=1",
    "logger=csv",
    "algo=ppo",
    "algo.critic_warmup=3",
)
SHORT = (*OPTIONS, "limits.max_responses=144", "strategy=deepspeed_zero2")  # three rollout steps
TOY = (*warm.TOY, "report=false", "callbacks.validation=null")
TRIES = 3  # a kill that comes a moment late is tried again


@pytest.fixture(scope="module")
def sharded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of two rollout steps, on two ranks with ZeRO-2."""
    run_dir = tmp_path_factory.mktemp("resume") / "sharded"
    run(run_dir, *TOY, "trainer.devices=2", "strategy=deepspeed_zero2")
    return run_dir


class ForkedRun(WatchedRun):
    """With ranks that start as torchrun's do, their imports behind them."""

    def start(self, overrides: list[str], said: Path) -> Ranks:
        return Ranks("rlzoo.run", overrides, said)


def run_to_the_end(run_dir: Path, options: tuple[str, ...]) -> None:
    with ForkedRun(run_dir, *options) as run:
        run.finish()


def kill_when(
    run_dir: Path, condition: Callable[[WatchedRun], bool], options: tuple[str, ...] = SHORT
) -> WatchedRun:
    with ForkedRun(run_dir, *options, "ckpt_path=auto") as run:
        assert run.wait_for(lambda: condition(run)), "the run ended first"
        run.kill()
    return run


def in_a_second_save(run: WatchedRun) -> bool:
    half = run.phase == "checkpointing" and save_state(run.folder) == "half written"
    return half and boundaries(run.folder) >= 1


def mid_accumulation(run: WatchedRun) -> bool:
    return run.phase == "training" and run.microbatches % 2 == 1


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.deepspeed
def test_two_ranks_killed_while_saving_resume_equally(tmp_path):
    reference = tmp_path / "reference"
    run_to_the_end(reference, SHORT)
    run_dir = tmp_path / "killed"
    for moment in (in_a_second_save, mid_accumulation):
        assert any(moment(kill_when(run_dir, moment)) for _ in range(TRIES)), moment.__name__
    run_to_the_end(run_dir, (*SHORT, "ckpt_path=auto"))
    assert compare(run_dir, reference) == []


@pytest.fixture(scope="module")
def teacher(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Another model with the vocabulary of the tiny policy."""
    folder = tmp_path_factory.mktemp("teacher") / "model"
    shutil.copytree(TINY, folder)
    model = load_policy("tiny")
    for parameter in model.parameters():
        parameter.data *= 0.9
    model.save_pretrained(folder)
    return folder


@pytest.mark.slow
@pytest.mark.sweep("opd")
@pytest.mark.parametrize("algorithm", ["opd", "hdpo", "sdpo_paper"])
@pytest.mark.heavy
def test_distillation_that_is_killed_ends_as_one_left_alone(algorithm, teacher, tmp_path):
    options = (*OPTIONS, "limits.max_responses=144", "strategy=fsdp")
    setting = "teacher_rate" if algorithm == "sdpo_paper" else "teacher_coef"
    options += (f"algo={algorithm}", f"algo.{setting}=0.1")
    if algorithm == "opd":
        options += (f"algo.teacher={teacher}",)
    run_to_the_end(tmp_path / "alone", options)
    killed = tmp_path / "killed"
    kill_when(killed, lambda run: run.phase == "training" and boundaries(run.folder) == 1, options)
    run_to_the_end(killed, (*options, "ckpt_path=auto"))
    assert compare(killed, tmp_path / "alone") == []


@pytest.mark.deepspeed
def test_a_sharded_checkpoint_exports_and_starts_another_run(sharded, tmp_path):
    last = sharded / "checkpoints" / "last.ckpt"
    export(last.resolve(), tmp_path / "policy")
    expected = load_file(sharded / "policy" / "model.safetensors")
    initial = dict(load_policy("tiny").named_parameters())
    assert not any(torch.equal(initial[name], expected[name]) for name in expected)
    assert_equal(load_file(tmp_path / "policy" / "model.safetensors"), expected)
    started = dict(load_policy("tiny", init_from=str(last)).named_parameters())
    assert_equal({name: started[name] for name in expected}, expected)
    with pytest.raises(UserError, match="is not empty"):
        export(last.resolve(), tmp_path / "policy")


@pytest.mark.slow
@pytest.mark.deepspeed
def test_resume_weights_continues_on_another_number_of_ranks(sharded, tmp_path):
    run_dir = tmp_path / "moved"
    shutil.copytree(sharded, run_dir, symlinks=True)
    alone = (*TOY, "limits.max_responses=48", "ckpt_path=last")
    output = run(run_dir, *alone, expected=2)
    assert "saved by 2 process(es) with DeepSpeed stage 2" in output and "resume=weights" in output
    run(run_dir, *alone, "resume=weights")
    before, after = (read_rows(d / "metrics.csv") for d in (sharded, run_dir))
    assert [row["rollout_step"] for row in after] == ["1", "2", "3"]
    same = [name for name in before[0] if not name.startswith("time/")]
    assert [[row[name] for name in same] for row in after[: len(before)]] == [
        [row[name] for name in same] for row in before
    ]
    assert int(after[-1]["responses"]) == 48


@pytest.mark.slow
@pytest.mark.deepspeed
def test_what_each_rank_spent_is_kept(sharded):
    steps = rank_seconds(sharded)
    assert [*steps] == [*range(1, len(steps) + 1)]
    assert all(value > 0 for name in ("generation", "training") for value in steps[1][name])
    first, second = np.sum([[*step.values()] for step in steps.values()], axis=(0, 1))
    assert second == pytest.approx(first, rel=0.2)  # they wait for each other


def assert_equal(found: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    assert found.keys() == expected.keys()
    assert all(torch.equal(found[name], expected[name]) for name in expected)


class Told(Callback):
    """Tells a run to stop at each of its boundaries."""

    def on_boundary(self, run: Run, algo: LightningModule) -> None:
        run.received_signal = "SIGTERM"


def train_whole_and_in_pieces(folder: Path) -> None:
    """The same run twice, once stopped at every boundary."""
    with hydra.initialize_config_dir(version_base="1.3", config_dir=str(conf_dir())):
        whole = hydra.compose("train", [*SINGLE, f"run_dir={folder / 'whole'}"])
        told = "+callbacks.told._target_=tests.launch.test_resume.Told"
        pieces = hydra.compose(
            "train", [*SINGLE, f"run_dir={folder / 'pieces'}", "ckpt_path=auto", told]
        )
    train(whole)
    for _ in range(STEPS - 1):
        with pytest.raises(Preempted):
            train(pieces)
        gc.collect()  # what the exception held locks the run directory
    train(pieces)


@pytest.mark.slow
@pytest.mark.heavy
def test_a_run_stopped_at_every_boundary_ends_as_one_left_alone(tmp_path):
    """Every resume is of a checkpoint that a resumed run has saved, inside epochs and between."""
    process = SERVER.Process(target=train_whole_and_in_pieces, args=(tmp_path,))
    process.start()
    process.join(240)
    assert process.exitcode == 0
    assert compare(tmp_path / "pieces", tmp_path / "whole") == []
    assert any(name.startswith("critic.") for name in weights(tmp_path / "whole"))
