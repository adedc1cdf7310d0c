"""What a user sets or declares for an algorithm takes effect, or a warning names it."""

import pkgutil
from typing import Annotated

import pytest
import torch

from rlzoo import GRPO, RLOO, Reinforce, ReinforcePPBaseline, ReinforceRej
from rlzoo.algos import CISPO, DPPO, GSPO, RAFT, SAPO, IterativeDPO, RAFTPlusPlus
from rlzoo.algos.base.needs import Needs, declared_needs
from rlzoo.algos.distillation import OPD
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.signatures import signature_of
from rlzoo.errors import UserError
from rlzoo.learning.losses import LossOutput
from rlzoo.utils.values import fits
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import ABLATIONS, NAMES, build, gradient, options_of, prepared

SHAPING = [
    {"reward_scale": "plus_minus_one"},
    {"overlong_buffer": 0.5},
    {"kl_in": "reward", "kl_coef": 0.1},
]
OF_GROUPS = [{"scale_by_std": False}, {"group_size": 2}, {"singleton": "reward"}]


def first_setting(options):
    key, value = next(iter(options.items()))
    return f"algo.{key}={str(value).lower()}"


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("options", SHAPING, ids=str)
@pytest.mark.parametrize("name", ["raft", "iterative_dpo", "grpo"])
def test_shaping_is_named_if_rewards_do_not_train(name, options, caplog):
    build(name, configure=False, **options)
    named = [message.partition(" has no effect")[0] for message in caplog.messages]
    assert named == ([] if name == "grpo" else [first_setting(options)])


CLIPS = {"clip_low": 0.5, "clip_high": 0.5, "dual_clip": 1.05}
TIS = {"tis_cap": 1.1, "tis_mode": "token_mask", "tis_min": 0.9}


def named_settings(caplog):
    return {message.partition("=")[0].removeprefix("algo.") for message in caplog.messages}


@pytest.mark.slow
@pytest.mark.parametrize(
    "parent, options, ignored",
    [
        (GRPO, CLIPS | TIS, set()),
        (GSPO, CLIPS, {"dual_clip"}),
        (CISPO, CLIPS, {"dual_clip"}),
        (SAPO, CLIPS, {*CLIPS}),
        (DPPO, CLIPS, {*CLIPS}),
        (RAFT, CLIPS | TIS, {*CLIPS}),
        (RAFT, dict.fromkeys(CLIPS), set()),
        (RAFTPlusPlus, CLIPS, {"clip_low", "dual_clip"}),
        (IterativeDPO, CLIPS | TIS, {*CLIPS, *TIS}),
        (OPD, CLIPS | TIS, set()),
        (OPD, CLIPS | TIS | {"top_k": 4, "divergence": "mixed", "teacher": "tiny"}, {*CLIPS, *TIS}),
    ],
)
def test_settings_that_a_loss_does_not_use_are_named(parent, options, ignored, caplog):
    type("Child", (parent,), {})("tiny", **options)
    assert named_settings(caplog) == ignored
    assert len(caplog.messages) == len(ignored)
    caplog.clear()
    type("OwnLoss", (parent,), {"policy_loss": lambda *_: None})("tiny", **options)
    assert not caplog.messages


class Gated(GRPO):
    def __init__(self, *args, gate=0.0, width: Annotated[int, Needs("gate")] = 1, **shared):
        super().__init__(*args, **shared)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind, setting, turned_off, turned_on",
    [
        (GRPO, {"kl_estimator": "k2"}, {}, {"kl_coef": 0.1}),
        (GRPO, {"kl_in": "reward"}, {}, {"kl_coef": 0.1}),
        (GRPO, {"overlong_penalty": 0.5}, {}, {"overlong_buffer": 0.1}),
        (GRPO, {"tis_min": 0.5}, {"tis_cap": 2}, {"tis_cap": 2, "tis_mode": "token_mask"}),
        (GRPO, {"teacher_column": "topic"}, {}, {"teacher": {"a": "tiny"}, "teacher_coef": 1}),
        (GRPO, {"teacher": "tiny"}, {}, {"teacher_coef": 1}),
        (OPD, {"top_k": 4}, {}, {"divergence": "mixed", "teacher": "tiny"}),
        (Gated, {"width": 2}, {}, {"gate": 0.5}),
        (RLOO, {"singleton": "reward"}, {"baseline": "shrunk"}, {}),
        (IterativeDPO, {"label_smoothing": 0.1}, {"loss": "ipo"}, {}),
    ],
)
def test_setting_that_another_turns_off_is_named(kind, setting, turned_off, turned_on, caplog):
    kind("tiny", **setting, **turned_on)
    assert not caplog.messages
    kind("tiny", **setting, **turned_off)
    (message,) = caplog.messages
    assert message.startswith(f"{first_setting(setting)} has no effect with algo.")


def test_own_advantages_of_a_subclass_may_be_negative(caplog):
    type("Signed", (RAFTPlusPlus,), {"compute_advantages": lambda *_: None})("tiny", **CLIPS)
    assert not caplog.messages


def test_every_need_names_an_argument_and_its_values():
    for path in class_files():
        algorithm = pkgutil.resolve_name(path)
        arguments = signature_of({"_target_": path}).arguments
        for name, need in declared_needs(algorithm).items():
            if need is not None and name in arguments:
                needed = arguments[need.setting]
                assert all(fits(needed, x) for x in need.values), need
                assert need.values or fits(needed, 0.5) or fits(needed, 1), need


def test_mask_without_a_cap_is_said_to_apply_to_old_tokens(caplog):
    GRPO("tiny", tis_mode="token_mask")
    (message,) = caplog.messages
    assert "off-policy tokens" in message and "no effect" not in message


@pytest.mark.slow
@pytest.mark.sweep("grpo", "ppo")
@pytest.mark.parametrize("name", sorted({*NAMES} - ABLATIONS))
def test_each_clip_changes_the_gradient_or_is_named(name, caplog):
    def gradient_with(**changes):
        torch.manual_seed(0)
        algo = build(name, max_logprob_gap=1e9, **changes)
        return gradient(algo, judged(recorded_rollouts((8, 8)), [1.0, 0.0] * 8), drift=1.5)

    default = gradient_with()
    extremes = {"clip_low": (0.01, 0.9), "clip_high": (0.01, 9.0), "dual_clip": (1.01,)}
    for key, values in extremes.items():
        caplog.clear()
        has_effect = any(not gradient_with(**{key: x}).equal(default) for x in values)
        assert has_effect != (key in named_settings(caplog)), key


@pytest.mark.slow
def test_no_algorithm_warns_of_its_defaults(caplog):
    for name in NAMES:
        build(name, configure=False)
    assert not caplog.messages


class OwnBonus(GRPO):
    def auxiliary_loss(self, scores, batch):
        return LossOutput(-0.5 * (batch.weights * scores["entropy"]).sum(), {})


def in_place(entropy, logprobs):
    term = torch.zeros_like(logprobs)
    term[:, 1:] = entropy[:, 1:]
    return term


def without_gradient(entropy, logprobs):
    with torch.no_grad():
        weights = entropy / entropy.mean()
    return weights * logprobs


TRAINED_TERMS = {  # [B, T] from entropy and log-probs
    "bonus": lambda entropy, logprobs: -entropy,
    "list": lambda entropy, logprobs: torch.stack(tensors=[entropy, logprobs]).max(0).values,
    "in place": in_place,
}
CONSTANT_TERMS = {
    "metric": lambda entropy, logprobs: logprobs,
    "detached": lambda entropy, logprobs: (2 * entropy).detach() * logprobs + entropy.data,
    "mask": lambda entropy, logprobs: (entropy > entropy.quantile(0.8)) * logprobs,
    "number": lambda entropy, logprobs: float(entropy.numpy().max()) * logprobs,
    "shape": lambda entropy, logprobs: torch.ones_like(entropy) + entropy.new_zeros(1),
    "no_grad": without_gradient,
    "weight": lambda entropy, logprobs: (1 + entropy) * logprobs.exp(),
    "divisor": lambda entropy, logprobs: logprobs / (1 + entropy),
}


class OwnTerm(GRPO):
    def auxiliary_loss(self, scores, batch):
        term = self.term(scores["entropy"], scores["logprobs"])
        metrics = {"own/entropy": (batch.weights * scores["entropy"]).sum()}
        return LossOutput((batch.weights * term).sum(), metrics)


def is_entropy_refused(algo):
    try:
        gradient(algo, judged(recorded_rollouts((2,)), [1.0, 0.0]))
    except UserError as error:
        assert "entropy_gradient = True" in str(error)
        return True
    return False


def with_term(term, **options):
    algo = build("grpo", max_logprob_gap=1e9, **options)
    algo.__class__ = OwnTerm
    algo.term = term
    return algo


@pytest.mark.slow
@pytest.mark.parametrize("name", [*TRAINED_TERMS, *CONSTANT_TERMS])
def test_loss_term_in_an_entropy_without_gradient_is_refused(name):
    algo = with_term((TRAINED_TERMS | CONSTANT_TERMS)[name])
    assert is_entropy_refused(algo) == (name in TRAINED_TERMS)


@pytest.mark.slow
def test_entropy_with_gradient_is_not_refused():
    assert not is_entropy_refused(with_term(TRAINED_TERMS["bonus"], entropy_coef=0.1))


@pytest.mark.slow
def test_entropy_coef_raised_from_zero_is_refused():
    algo = build("grpo", max_logprob_gap=1e9)
    assert not is_entropy_refused(algo)
    algo.entropy_coef = 0.1
    assert is_entropy_refused(algo)


@pytest.mark.slow
@pytest.mark.sweep("grpo", "ppo")
@pytest.mark.parametrize("name", NAMES)
def test_no_algorithm_trains_on_a_constant_entropy(name):
    assert not is_entropy_refused(build(name, max_logprob_gap=1e9))


@pytest.mark.slow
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
    with pytest.raises(UserError, match="entropy_gradient = True"):
        gradient_with()
    monkeypatch.setattr(kind, "entropy_gradient", True)
    torch.testing.assert_close(gradient_with(), expected)


@pytest.mark.slow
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


@pytest.mark.parametrize("logged", ["judge/tokens", "accuracy"])
def test_gdpo_with_one_weighted_part_equals_grpo(logged, caplog):
    algo = build("gdpo", max_logprob_gap=1e9, scale_by_std=False)
    algo.part_weights = {"judge": 1.0} | ({logged: 0.0} if logged == "accuracy" else {})
    rollouts = judged(recorded_rollouts((4,)), [1.0, 0.0, 0.0, 0.0])
    rollouts.parts = {"judge": rollouts.rewards, logged: torch.arange(4.0)}
    algo.shape_rewards(rollouts)
    assert algo.compute_advantages(rollouts).tolist() == [0.75, -0.25, -0.25, -0.25]
    assert not caplog.messages
