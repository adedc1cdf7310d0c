"""A subclass's mistakes stop a run, and sound classes train."""

import os
import re
from contextlib import nullcontext
from functools import cached_property
from types import SimpleNamespace

import pytest
import torch
from lightning import Callback

from rlzoo import GRPO, GVM, RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.learning.losses import LossOutput
from rlzoo.loop.checks.mistakes.hook_names import HOOKS, misnamed_hooks
from rlzoo.loop.checks.mistakes.parameters import UnoptimizedParameters
from rlzoo.rewards.base import Verdict
from rlzoo.types import Credit
from tests.api.plain_trainers import TOY_SIZES, plain_trainer
from tests.helpers.doc_pages import ROOT
from tests.helpers.forked import free_port, on_ranks
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build, gradient, prepared
from tests.testing.mistakes import InPlace, InPlaceShaping, RankDependent, RankNoise

REWARDS = [1.0, 0.0, 0.0, 1.0, 0.0]


def subclass(base=GRPO, configure=True, **members):
    algo = build("grpo", configure=configure)
    algo.__class__ = type("Mine", (base,), {"__module__": __name__, **members})
    return algo


def step():
    return judged(recorded_rollouts((3, 2)), REWARDS)


def method(self, *arguments):
    """Has no body that could use a name."""


def call_compute_loss(algo):
    return algo.compute_loss()


def without_wraps(function):
    return lambda *arguments: function(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, hook",
    [
        ("compute_advantage", "compute_advantages"),
        ("_compute_advantages", "compute_advantages"),
        ("get_advantages", "compute_advantages"),
        ("compute_loss", "policy_loss"),
        ("compute_policy_loss", "policy_loss"),
        ("auxillary_loss", "auxiliary_loss"),
        ("on_save_checkpoints", "on_save_checkpoint"),
        *((x, x) for x in ("on_boundary", "on_exception", "on_sanity_check_end", "observe")),
        *((x, None) for x in ("value_loss", "log_advantages", "parameter_count", "selected")),
        *((x, None) for x in ("score", "forward", "test_step", "get_extra_state", "_setup_data")),
    ],
)
def test_method_with_nearly_a_hooks_name(name, hook):
    assert misnamed_hooks(subclass(configure=False, **{name: method})).get(name) == hook


@pytest.mark.parametrize(
    "members",
    [
        {"policy_loss": method},
        {"total_loss": lambda self, *inputs: [self.compute_loss(x) for x in inputs]},
        {"total_loss": torch.no_grad()(lambda self: self.compute_loss())},
        {"value": property(lambda self: self.compute_loss())},
        {"value": cached_property(lambda self: self.compute_loss())},
        {"value": classmethod(lambda cls: cls.compute_loss(None))},
        {"total_loss": lambda self: call_compute_loss(self)},
        {"total_loss": without_wraps(lambda self: self.compute_loss())},
    ],
)
def test_helper_is_no_misnamed_hook(members):
    parent = type("Parent", (GRPO,), {"compute_loss": method})
    assert not misnamed_hooks(subclass(parent, configure=False, **members))


def test_method_that_a_callback_calls_is_no_misnamed_hook():
    class Forward(Callback):
        def on_boundary(self, run, algo):
            algo.on_boundary(run)

    algo = subclass(configure=False, on_boundary=method, observe=method)
    assert misnamed_hooks(algo, [Forward(), GVM()]) == {"observe": "observe"}


def test_hooks_of_the_manual_are_known():
    rows = (ROOT / "docs/extending.md").read_text().split("## All hooks")[1].splitlines()
    cells = [row.split("|")[2] for row in rows if row.startswith("|") and "`" in row]
    names = {name.partition("(")[0] for cell in cells for name in cell.split("`")[1::2]}
    assert "select" in names and names <= {*HOOKS} <= {*dir(GRPO)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "hook, function",
    [
        ("select", lambda self, rollouts: None),
        ("select", lambda self, rollouts: [0, 1]),
        ("select", lambda self, rollouts: torch.ones(9, dtype=torch.bool)),
        ("compute_advantages", lambda self, rollouts: torch.ones(5, 40)),
        ("compute_advantages", lambda self, x: Credit(x.rewards, {"extra": torch.ones(5, 40)})),
        ("policy_loss", lambda self, logprobs, batch: None),
        ("policy_loss", lambda self, logprobs, batch: logprobs.sum(1)),
        ("policy_loss", lambda self, logprobs, batch: LossOutput(logprobs.sum(), {"x": logprobs})),
        ("auxiliary_loss", lambda self, scores, batch: LossOutput(scores["logprobs"], {})),
        ("total_loss", lambda self, scores, batch: LossOutput(scores["logprobs"], {})),
        ("score_batch", lambda self, batch: {"entropy": torch.ones(*batch.weights.shape, 3)}),
    ],
)
def test_wrong_shape_is_an_error_with_the_hooks_name(hook, function):
    algo = subclass(scores=("old_logprobs", "entropy"), **{hook: function})
    with pytest.raises(UserError, match=f"Mine.{hook}"):
        gradient(algo, step())


@pytest.mark.slow
@pytest.mark.parametrize(
    "selection, is_mask",
    [([0, 3], False), ([4, 3, 2, 1, 0], False), ([True, True], False), ([1, 0, 1, 1, 0], True)],
)
def test_selection_that_is_no_mask_is_an_error(selection, is_mask):
    with nullcontext() if is_mask else pytest.raises(UserError, match="Mine.select returned"):
        prepared(subclass(select=lambda self, rollouts: torch.tensor(selection)), step())


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, advice",
    [
        ("advantage", "mean batch.advantages"),
        ("old_log_probs", "mean batch.old_logprobs"),
        ("gold_logprobs", "Declare it"),
    ],
)
def test_missing_field_of_a_batch_gets_its_line_and_advice(name, advice):
    (batch,) = prepared(subclass(), step())
    with pytest.raises(UserError, match=f"test_mistakes.py, line .*{advice}"):
        getattr(batch, name)


def penalize_in(hook):
    def penalize(self, rollouts):
        rollouts.rewards -= 0.01 * rollouts.lengths
        return getattr(GRPO, hook)(self, rollouts)

    return type(hook, (GRPO,), {hook: penalize})


@pytest.mark.slow
@pytest.mark.parametrize("excludes_one", [False, True])
@pytest.mark.parametrize(
    "base",
    [InPlace, InPlaceShaping, *map(penalize_in, ("stored_responses", "select", "add_scores"))],
)
def test_rewards_changed_in_place_are_logged_as_shaped(base, excludes_one):
    rollouts = step()
    if excludes_one:
        rollouts.verdicts[1] = int(Verdict.UNVERIFIABLE)
    (batch,) = prepared(subclass(base), rollouts)
    shaped = (torch.tensor(REWARDS) - 0.01 * rollouts.lengths)[~rollouts.excluded]
    assert rollouts.rewards.tolist() == REWARDS
    assert rollouts.shaped_rewards[~rollouts.excluded].equal(shaped)
    assert sorted(batch.rewards[:, 0].tolist()) == sorted(shaped.tolist())


def test_only_a_parameter_with_an_unused_gradient_is_named(monkeypatch):
    monkeypatch.setenv("RLZOO_CHECKS", "warn")
    algo = subclass()
    for name in ("forgotten", "optimized", "averaged", "stepped", "separate", "frozen_one"):
        setattr(algo, name, torch.nn.Parameter(torch.ones(2), requires_grad=name != "frozen_one"))
    algo.own_optimizer = torch.optim.SGD([algo.separate])
    algo.trainer = SimpleNamespace(optimizers=[torch.optim.SGD([algo.optimized])], global_rank=0)
    watch = UnoptimizedParameters(algo)
    sum(x.sum() for x in algo.parameters() if x is not algo.averaged).backward()
    watch.note_gradients()
    algo.stepped.data -= 0.1
    watch.check()
    assert [*algo.warn_once.mistakes()] == [("parameters", "forgotten")]


class Misspelled(GRPO):
    def compute_advantage(self, rollouts):
        return rollouts.rewards


class OwnTemperature(GRPO):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.temperature = 0.3


class Forgotten(GRPO):
    def build_models(self):
        super().build_models()
        self.offset = torch.nn.Parameter(torch.ones(()))

    def auxiliary_loss(self, scores, batch):
        # Only the last rank has a gradient.
        return self.offset * (self.global_rank == self.trainer.world_size - 1)


class UpdatedLate(Forgotten):
    def on_train_epoch_end(self):
        self.offset.data -= 0.1


def fit(cls, folder, epochs=1, **settings):
    sizes = TOY_SIZES | {"prompts_per_epoch": 4, "engine": "transformers"}
    settings |= {"max_epochs": epochs, "limit_val_batches": 0, "enable_checkpointing": False}
    trainer = plain_trainer(folder, **settings)
    trainer.fit(cls("tiny", updates=1), datamodule=RolloutDataModule(**sizes))
    return trainer


@pytest.mark.slow
@pytest.mark.parametrize(
    "cls, message",
    [
        (Misspelled, "Misspelled.compute_advantage is not a hook.*rename it"),
        (OwnTemperature, "OwnTemperature sets self.temperature=0.3"),
        (Forgotten, "Forgotten.offset has a gradient"),
    ],
)
def test_mistake_stops_a_run_unless_checks_only_warn(cls, message, tmp_path, monkeypatch, caplog):
    with pytest.raises(UserError, match=f"{message}.*RLZOO_CHECKS=warn"):
        fit(cls, tmp_path)
    monkeypatch.setenv("RLZOO_CHECKS", "warn")
    assert fit(cls, tmp_path, epochs=2).global_step == 2
    assert len(re.findall(message, caplog.text)) == 1


@pytest.mark.slow
def test_parameter_that_a_late_hook_updates_is_no_mistake(tmp_path):
    assert fit(UpdatedLate, tmp_path, epochs=2).global_step == 2


def fit_mistakes(rank, port, folder):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), LOCAL_RANK=str(rank))
    os.environ.update(WORLD_SIZE="2")
    for cls, message in (
        (Forgotten, "offset has a gradient"),
        (RankDependent, "select returned different results"),
        (RankNoise, "compute_advantages returned different results"),
    ):
        with pytest.raises(UserError, match=message):
            fit(cls, folder, epochs=2, devices=2, strategy="ddp")


@pytest.mark.slow
def test_mistake_is_raised_on_all_ranks(tmp_path):
    on_ranks(fit_mistakes, (free_port(), tmp_path), 2)
