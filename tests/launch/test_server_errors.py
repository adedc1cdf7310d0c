"""A run whose rollout servers fail saves what it has trained, and goes on from there."""

import csv
import threading
from operator import attrgetter
from pathlib import Path

import pytest

from rlzoo.engines.base import ServerError
from rlzoo.engines.transformers.engine import TransformersEngine
from tests.helpers import warm
from tests.loop.small_loop import loop_of
from tests.loop.whole_runs import SHORT_RESPONSES

# Epochs of two steps, with a validation after each
RUN = (
    "limits.max_responses=80",
    "callbacks.checkpoint.every=100",
    "val_every=2",
    "callbacks.export=null",
    *SHORT_RESPONSES,
)


def fail(*arguments: object) -> None:
    raise ServerError("no server answers")


@pytest.mark.parametrize(
    "part, method", [("engine_control.weight_sync", "sync"), ("validator.validation", "validate")]
)
def test_trained_step_is_logged_before_a_server_error_is_raised(part, method):
    calls = []
    loop, trainer = loop_of(calls)
    loop.data.rollout_step = 1
    setattr(attrgetter(part)(loop), method, fail)
    with pytest.raises(ServerError, match="no server answers"):
        loop.end_step(trainer)
    assert calls[-2:] == ["own", "log"]


def columns(run_dir: Path) -> list[tuple[str, ...]]:
    names = ("rollout_step", "reward", "entropy", "loss", "grad_norm", "responses/train")
    with open(run_dir / "metrics.csv", newline="") as file:
        return [tuple(row[name] for name in names) for row in csv.DictReader(file)]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[str, ...]]:
    run_dir = tmp_path_factory.mktemp("undisturbed") / "run"
    warm.passed(run_dir, *RUN)
    return columns(run_dir)


@pytest.mark.slow  # two runs each
@pytest.mark.sweep("load_weights-3-3")
@pytest.mark.parametrize(
    "method, call, rows",
    [
        ("load_weights", 3, 3),  # after the second step
        ("generate", 4, 3),  # the validation after it
        ("generate", 5, 3),  # the third step, which begins an epoch
        ("generate", 6, 4),  # the fourth
    ],
)
def test_a_resumed_run_equals_one_whose_servers_never_failed(
    tmp_path, monkeypatch, undisturbed, method, call, rows
):
    calls, original = [], getattr(TransformersEngine, method)

    def fail_once(*arguments: object) -> object:
        calls.append(method)
        return fail() if len(calls) == call else original(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(TransformersEngine, method, fail_once)
        assert "no server answers" in warm.refused(tmp_path / "run", *RUN)
    assert columns(tmp_path / "run") == undisturbed[:rows]
    warm.passed(tmp_path / "run", *RUN, "ckpt_path=last")
    assert columns(tmp_path / "run") == undisturbed


@pytest.mark.slow
def test_failed_prefetch_is_repeated_after_a_resume(tmp_path, monkeypatch):
    calls, original = [], TransformersEngine.generate
    options = (*RUN, "pipeline=one_step", "algo.tis_cap=2.0", "datamodule.prompts_per_epoch=12")

    def fail_once(*arguments: object) -> object:
        calls.append(threading.current_thread().name)
        return fail() if len(calls) == 3 else original(*arguments)

    monkeypatch.setattr(TransformersEngine, "runs_in_own_process", True, raising=False)
    monkeypatch.setattr(TransformersEngine, "generate", fail_once)
    assert "no server answers" in warm.refused(tmp_path / "run", *options)
    assert calls[-1] == "rlzoo-ahead" and len(columns(tmp_path / "run")) == 2
    warm.passed(tmp_path / "run", *options, "ckpt_path=last")
    responses = [float(row[-1] or 0) for row in columns(tmp_path / "run")]
    assert responses == [0, 16, 32, 48, 64, 80]
