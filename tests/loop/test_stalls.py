"""A run that only its updates can end stops with an error if it makes none."""

from types import SimpleNamespace

import pytest
from lightning import Callback
from lightning.pytorch.callbacks import Timer

import rlzoo
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.logs.loggers import read_rows
from rlzoo.loop import stalls
from rlzoo.loop.stalls import StallGuard, only_limit
from tests.lightning_table.programs import SIZES


@pytest.mark.slow
@pytest.mark.parametrize(
    "limits, of_trainer, expected",
    [
        ({"max_updates": 5}, {}, "limits.max_updates=5"),
        ({}, {"max_steps": 500}, "trainer.max_steps=500"),
        ({}, {}, None),
        ({"max_updates": 5}, {"max_epochs": 900}, None),
        ({}, {"max_steps": 500, "callbacks": [Timer("00:01:00:00")]}, None),
        ({}, {"max_steps": 500, "callbacks": [Timer()]}, "trainer.max_steps=500"),
        *(({"max_updates": 5, x: 9}, {}, None) for x in vars(Limits()) if x != "max_updates"),
    ],
)
def test_only_limits_of_updates_are_guarded(limits, of_trainer, expected):
    trainer = SimpleNamespace(**{"max_epochs": -1, "max_steps": -1, "callbacks": []} | of_trainer)
    assert only_limit(Limits(**limits), trainer) == expected


def test_update_restarts_the_count_of_100_steps():
    guard = StallGuard("limits.max_updates=5")
    for updates in [0] * 99 + [1] * 100:
        guard.count_step(updates)
        guard.check()
    guard.count_step(1)
    with pytest.raises(UserError, match="100 rollout steps in a row.*limits.max_updates=5"):
        guard.check()


class Interrupts(Callback):
    def on_boundary(self, run, algo):
        assert run.progress.seconds_left is None
        if algo.trainer.datamodule.rollout_step == 2:
            raise KeyError("interrupted")


def same_for_all(completions, **columns):
    return [0.5] * len(completions)


@pytest.mark.slow
def test_stalled_run_ends_with_an_error_across_a_resume(tmp_path, monkeypatch):
    monkeypatch.setattr(stalls, "MAX_STALLED_STEPS", 3)
    settings = SIZES | {"reward": same_for_all, "max_updates": 2, "report": False, "logger": "csv"}
    settings |= {"run_dir": tmp_path, "ckpt_path": "auto", "sampler": "uniform"}
    settings["max_responses"] = None
    for message in ("interrupted", "3 rollout steps in a row"):
        with pytest.raises(UserError, match=message):
            rlzoo.train(callbacks=[Interrupts()], **settings)
    assert read_rows(tmp_path / "metrics.csv")[-1]["rollout_step"] == "3"
    assert (tmp_path / "checkpoints" / "step_000003.ckpt").exists()
