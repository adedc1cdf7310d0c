"""What a user sets or declares for an algorithm takes effect, or a warning names it."""

import pkgutil

import pytest
import torch

from rlzoo import GRPO, RLOO, Reinforce, ReinforcePPBaseline, ReinforceRej
from rlzoo.learning.losses import LossOutput
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import NAMES, build, gradient, options_of, prepared

SHAPING = [
    {"reward_scale": "plus_minus_one"},
    {"overlong_buffer": 0.5},
    {"kl_in": "reward", "kl_coef": 0.1},
]
OF_GROUPS = [{"scale_by_std": False}, {"group_size": 2}, {"singleton": "reward"}]


def first_setting(options):
    key, value = next(iter(options.items()))
    return f"algo.{key}={str(value).lower()}"


@pytest.mark.parametrize("options", [{}, *SHAPING, *OF_GROUPS], ids=str)
def test_gdpo_names_the_settings_that_several_parts_leave_unused(options, caplog):
    algo = build("gdpo", max_logprob_gap=1e9, **options)
    rollouts = judged(recorded_rollouts((4,)), [1.0, 0.0, 1.0, 0.0])
    prepared(algo, rollouts)
    assert not caplog.messages, "with one part, all settings take effect"
    rollouts.parts = {"correct": rollouts.rewards, "length": torch.arange(4.0)}
    for _ in range(2):
        prepared(algo, rollouts)
    named = [message.partition(" has no effect")[0] for message in caplog.messages]
    assert named == ([first_setting(options)] if options else [])


@pytest.mark.parametrize("options", SHAPING, ids=str)
@pytest.mark.parametrize("name", ["raft", "iterative_dpo", "grpo"])
def test_shaping_is_named_if_rewards_do_not_train(name, options, caplog):
    build(name, configure=False, **options)
    named = [message.partition(" has no effect")[0] for message in caplog.messages]
    assert named == ([] if name == "grpo" else [first_setting(options)])


@pytest.mark.slow
def test_no_algorithm_warns_of_its_defaults(caplog):
    for name in NAMES:
        build(name, configure=False)
    assert not caplog.messages


class OwnBonus(GRPO):
    def auxiliary_loss(self, scores, batch):
        return LossOutput(-0.5 * (batch.weights * scores["entropy"]).sum(), {})


class OwnMetric(GRPO):
    def auxiliary_loss(self, scores, batch):
        entropy = (batch.weights * scores["entropy"].detach()).sum()
        return LossOutput(0 * entropy, {"own/entropy": entropy})


def test_loss_that_reads_an_entropy_without_gradient_is_named(caplog):
    OwnMetric("tiny")
    OwnBonus("tiny", entropy_coef=0.1)
    type("Declared", (OwnBonus,), {"entropy_gradient": True})("tiny")
    assert not caplog.messages
    type("Child", (OwnBonus,), {})("tiny")
    (message,) = caplog.messages
    assert "OwnBonus.auxiliary_loss" in message and "entropy_gradient = True" in message


@pytest.mark.parametrize(
    "name, options", [("grpo", {}), ("ppo", {}), ("opd", {"divergence": "reverse"})]
)
def test_declared_entropy_gradient_trains_as_the_entropy_bonus_does(name, options, monkeypatch):
    def gradient_with(**changes):
        torch.manual_seed(0)
        algo = build(name, max_logprob_gap=1e9, **options, **changes)
        return gradient(algo, judged(recorded_rollouts((2,)), [1.0, 0.0]))

    expected = gradient_with(entropy_coef=0.5)
    kind = pkgutil.resolve_name(options_of(name)["_target_"])
    total_loss = kind.total_loss

    def with_bonus(self, scores, batch):
        loss_sum, metrics = total_loss(self, scores, batch)
        return LossOutput(loss_sum + OwnBonus.auxiliary_loss(self, scores, batch).loss_sum, metrics)

    monkeypatch.setattr(kind, "total_loss", with_bonus)
    assert not torch.allclose(gradient_with(), expected, atol=1e-5)
    monkeypatch.setattr(kind, "entropy_gradient", True)
    torch.testing.assert_close(gradient_with(), expected)


@pytest.mark.parametrize(
    "parent, default",
    [(GRPO, 2), (RLOO, 2), (Reinforce, 1), (ReinforceRej, 2), (ReinforcePPBaseline, 2)],
)
def test_subclass_keeps_its_smallest_group(parent, default):
    assert type("Plain", (parent,), {})("tiny").smallest_group == default
    for size in (1, 2, 3):
        own = type("Own", (parent,), {"smallest_group": size})
        assert own("tiny").smallest_group == size
        assert type("Child", (own,), {})("tiny").smallest_group == size


@pytest.mark.parametrize(
    "names, logged", [(("vote", "length"), "vote/reference"), ((), "tokens"), (("agent",), "steps")]
)
def test_gdpo_does_not_train_on_values_that_a_part_only_logs(names, logged):
    algo = build("gdpo")
    algo.part_weights = {"vote": 1.0, "length": 0.5} if "vote" in names else {"": 1.0}
    rollouts = recorded_rollouts((4, 4))
    rollouts.parts = dict(zip(names, [rollouts.rewards, rollouts.lengths.float()], strict=False))
    expected = algo.compute_advantages(rollouts)
    rollouts.parts = {**rollouts.parts, logged: torch.arange(8.0)}
    assert expected.any()
    assert algo.compute_advantages(rollouts).tolist() == expected.tolist()
