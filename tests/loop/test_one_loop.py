"""A Trainer and the command line make the same run, and each resumes the other's."""

import functools
import warnings

import pytest
import torch
from lightning import Callback

from rlzoo import RolloutDataModule
from rlzoo.callbacks import Checkpoint, StepTable, StopAtLimits, Validation
from rlzoo.logs.limits import Limits
from rlzoo.loop import RolloutLoop
from rlzoo.models.checkpoints import data_state, run_state
from rlzoo.records.comparison import compare
from rlzoo.records.effects import ALLOW, RESUMES
from rlzoo.records.record import Record
from tests.helpers import warm
from tests.helpers.toy_runs import varied
from tests.lightning_table.programs import SIZES, fit
from tests.loop.whole_runs import summary_of

pytestmark = pytest.mark.slow
UPDATES = 2  # of a rollout step; an epoch has two steps
NUM_EPOCHS = 2
DATA = SIZES | {"max_response_tokens": 4, "engine": "transformers"}
COMMAND = (
    *(f"{name}={value}" for name, value in DATA.items()),
    *("reward=tests.helpers.toy_runs.varied", "sampler=uniform"),
    *(f"algo.updates={UPDATES}", "lr=1e-4", "val_every=0", "logger=csv", "callbacks.export=null"),
    *(f"trainer.max_epochs={NUM_EPOCHS}", "limits.max_responses=null", "num_threads=1"),
)


def last_checkpoint(folder):
    return folder / "checkpoints" / "last.ckpt"


def command(folder, max_responses=None, ckpt_path=None, overrides=()):
    settings = {"limits.max_responses": max_responses, "ckpt_path": ckpt_path}
    given = [f"{name}={value}" for name, value in settings.items() if value]
    warm.passed(folder, *COMMAND, *given, *overrides, small=False)
    return last_checkpoint(folder)


def trainer(folder, max_responses=None, ckpt_path=None):
    limits = StopAtLimits(Limits(max_responses=max_responses))
    callbacks = limits, Validation(every=0), Checkpoint(folder, monitor=None)
    settings = {"max_epochs": NUM_EPOCHS, "gradient_clip_val": 1.0, "ckpt_path": ckpt_path}
    with warm.process_kept():
        warnings.filterwarnings("error", ".*not resumable")
        fit(folder, *callbacks, data=RolloutDataModule(reward=varied, **DATA), **settings)
    return last_checkpoint(folder)


WAYS = [command, trainer]


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """The checkpoint of a run that has stopped after some rollout steps; None: at its end."""

    @functools.cache
    def checkpoint(way, steps):
        return way(
            tmp_path_factory.mktemp(way.__name__) / "run",
            steps and steps * SIZES["responses_per_step"],
        )

    return checkpoint


def position(state):
    """The rollout steps, and Lightning's epochs and updates of the epoch."""
    loop = state["loops"]["fit_loop"]
    counters = loop["epoch_progress"], loop["epoch_loop.batch_progress"]
    return data_state(state)["rollout_step"], *(x["current"]["ready"] for x in counters)


def assert_same_run(checkpoint, other):
    states = [torch.load(file) for file in (checkpoint, other)]
    assert position(states[0]) == position(states[1]) == (4, NUM_EPOCHS, 2 * UPDATES)
    torch.testing.assert_close(*(state["state_dict"] for state in states), rtol=0, atol=0)
    differences = compare(*(Record.from_dict(run_state(state)["record"]) for state in states))
    assert [str(x) for x in differences if {*map(x.action, RESUMES)} != {ALLOW}] == []


@pytest.mark.sweep(
    "command-trainer-between_epochs",
    "trainer-command-within_epoch",
    "trainer-trainer-between_epochs",
)
@pytest.mark.parametrize("steps", [1, 2], ids=["within_epoch", "between_epochs"])
@pytest.mark.parametrize("second", WAYS)
@pytest.mark.parametrize("first", WAYS)
def test_resumed_run_equals_an_uninterrupted_one(first, second, steps, stopped, tmp_path):
    checkpoint = stopped(first, steps)
    assert position(torch.load(checkpoint))[0] == steps
    last = second(tmp_path / "run", ckpt_path=checkpoint)
    assert_same_run(last, stopped(command, None))
    before, after = (torch.load(file)["state_dict"] for file in (checkpoint, last))
    assert not all(torch.equal(before[name], after[name]) for name in before)


@pytest.mark.sweep("1")
@pytest.mark.parametrize("steps", [1, 2, 3])
def test_resume_of_weights_keeps_the_count_of_epochs(steps, stopped, tmp_path):
    last = command(tmp_path, ckpt_path=stopped(command, steps), overrides=["resume=weights"])
    assert position(torch.load(last)) == (4, NUM_EPOCHS, 2 * UPDATES)
    assert summary_of(tmp_path)["stopped_by"] == f"trainer.max_epochs={NUM_EPOCHS}"


def test_released_command_keeps_the_epochs_of_its_data(stopped, tmp_path):
    """After resume=weights at the second step, Lightning had counted only the third."""
    state = torch.load(stopped(command, 3))
    state["loops"] = torch.load(stopped(command, 1))["loops"]
    run_state(state)["record"]["version"] = ""
    torch.save(state, tmp_path / "released.ckpt")
    last = command(tmp_path / "run", ckpt_path=tmp_path / "released.ckpt")
    assert position(torch.load(last)) == (4, NUM_EPOCHS, 2 * UPDATES)


class Progress(Callback):
    def __init__(self):
        self.seen = []

    def on_boundary(self, run, algo):
        self.seen.append(run.progress[:2])


@pytest.mark.parametrize(
    "callbacks, settings, total",
    [
        ([RolloutLoop(limits=Limits(max_responses=16))], {"max_epochs": -1}, 2),
        ([StepTable()], {"max_epochs": 2, "limit_train_batches": UPDATES}, 2),
        ([], {"max_epochs": 2, "max_steps": 3 * UPDATES}, 3),
    ],
    ids=["limits", "table", "max_steps"],
)
def test_program_knows_its_end_and_prints_on_request(callbacks, settings, total, tmp_path, capsys):
    progress = Progress()
    fit(tmp_path, progress, *callbacks, limit_val_batches=0, enable_checkpointing=False, **settings)
    assert progress.seen == [(step + 1, total) for step in range(total)]
    has_table = any(isinstance(callback, StepTable) for callback in callbacks)
    assert ("entropy" in capsys.readouterr().out) == has_table


def test_trainer_at_its_limit_trains_no_further(stopped, tmp_path):
    assert not trainer(tmp_path, SIZES["responses_per_step"], stopped(trainer, 1)).exists()
