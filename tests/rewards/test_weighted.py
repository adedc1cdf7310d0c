"""Weighted sums of rewards: verdicts, failures of parts, and runs with custom parts."""

import csv
from functools import partial

import pyarrow.parquet
import pytest
import requests
import torch
from omegaconf import OmegaConf

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.errors import UserError
from rlzoo.loop.checks.parts import check_reward
from rlzoo.rewards.base import Scores
from rlzoo.rewards.calling import Part
from rlzoo.rewards.checks import try_reward
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.parts import soft_overlong
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt
from tests.helpers import warm
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.zoo import build
from tests.loop.whole_runs import ONLY_TRAINING

PROMPTS = [Prompt(f"p{i}", "?", str(i), row={"level": i}) for i in range(4)]
TEXTS = ["0", "1 or so", "7", "3"]
TOKEN_IDS = [torch.zeros(n) for n in (1, 3, 1, 1)]
NAN = float("nan")


def exact(prompts, texts, truncated):
    """1 if the text begins with the reference answer, else 0.5."""
    return [1.0 if t.startswith(p.answer) else 0.5 for p, t in zip(prompts, texts, strict=True)]


def brief(prompts, texts, truncated, *, lengths, verdicts):
    """For correct answers only."""
    return [1 / n if v == 1 else NAN for n, v in zip(lengths, verdicts, strict=True)]


def weighted(**parts) -> WeightedReward:
    return WeightedReward({"exact": Part(exact), **parts}, verdict="exact")


def scores(reward: WeightedReward, truncated=(False,) * 4) -> Scores:
    return reward(PROMPTS, TEXTS, list(truncated), token_ids=TOKEN_IDS)


def test_parts_are_added_up_by_weight_and_nan_adds_nothing():
    result = scores(weighted(brief=Part(brief, weight=3.0)))
    assert result.rewards.tolist() == [4.0, 2.0, 0.5, 4.0]
    assert result.verdicts.tolist() == [1, 1, 0, 1]
    assert result.parts["exact"].tolist() == [1.0, 1.0, 0.5, 1.0]
    torch.testing.assert_close(
        result.parts["brief"], torch.tensor([1, 1 / 3, NAN, 1]), equal_nan=True
    )


def test_a_reward_of_one_part_is_that_part():
    result = scores(weighted())
    assert result.rewards.tolist() == [1.0, 1.0, 0.5, 1.0] and not result.parts


@pytest.mark.parametrize(
    ("rule", "verdicts", "values"),
    [
        ("score", [1, 1, 0, 1], [1.0, 1.0, 0.5, 1.0]),
        ("drop", [1, 1, 0, 1], [1.0, 1.0, 0.5, 1.0]),
        ("wrong", [0, 1, 0, 1], [0.0, 1.0, 0.0, 1.0]),
    ],
)
def test_truncated_responses_are_graded_as_configured(rule, verdicts, values):
    reward = WeightedReward({"exact": Part(exact)}, verdict="exact", truncated=rule)
    result = scores(reward, truncated=[True, False, True, False])
    assert (result.verdicts.tolist(), result.rewards.tolist()) == (verdicts, values)


def leveled(prompts, texts, truncated):
    """Fails on the prompt of level 0."""
    return [1.0 / prompt.row["level"] for prompt in prompts]


@pytest.mark.parametrize("by_response", [True, False])
def test_a_response_on_which_a_part_raises_gets_no_score_from_it(by_response, caplog):
    leveled.by_response = by_response
    reward = weighted(leveled=Part(leveled))
    for _ in range(2):
        result = scores(reward)
        assert result.rewards.isfinite().all()
        assert result.parts["leveled"].isnan().tolist() == [True, False, False, False]
    assert caplog.text.count("test_weighted.leveled raised ZeroDivisionError: ") == 1
    assert "test_weighted.py, line" in caplog.text


@pytest.mark.parametrize(
    ("returned", "message"),
    [
        ([1.0], r"must return one finite number for each of the 16 responses"),
        (1.0, "returned a single number, 1, for 16 responses. Return a list"),
        ([1.0] * 15 + [float("inf")], "inf for a response to prompt p1"),
    ],
)
def test_a_part_that_always_fails_is_an_error_before_generation(returned, message):
    reward = weighted(custom=Part(lambda prompts, texts, truncated: returned))
    with pytest.raises(UserError, match=message):
        try_reward(reward, PROMPTS)


@pytest.mark.parametrize(("error", "verdict"), [(requests.ConnectionError, 2), (KeyError, 1)])
def test_an_outage_in_a_part_is_no_result_of_the_policy(error, verdict):
    def remote(solution_str):
        if solution_str == "unlucky":
            raise error
        return 0.8

    parts = {"accuracy": Part(lambda solution_str: 1.0), "remote": Part(remote)}
    result = WeightedReward(parts)(PROMPTS[:2], ["lucky", "unlucky"], [False] * 2)
    assert result.verdicts.tolist() == [1, verdict]


def test_parts_are_built_from_their_nodes():
    node = {"_target_": "rlzoo.rewards.parts.soft_overlong", "max_length": 2, "weight": 2}
    parts = {"exact": {"_target_": f"{__name__}.exact"}, "overlong": node, "removed": None}
    target = "rlzoo.rewards.weighted.WeightedReward"
    reward = as_reward(OmegaConf.create({"_target_": target, "verdict": "exact", "parts": parts}))
    assert scores(reward).rewards.tolist() == [1.0, -1.0, 0.5, 1.0]


@pytest.mark.parametrize(
    ("parts", "verdict", "message"),
    [
        (
            {"exact": Part(exact)},
            "accuracy",
            "verdict=accuracy: .* this name. Choose one of: exact",
        ),
        ({"exact": 5}, "exact", "reward.parts.exact must be a mapping with a _target_"),
    ],
)
def test_invalid_parts_are_an_error(parts, verdict, message):
    with pytest.raises(UserError, match=message):
        WeightedReward(parts, verdict=verdict)


def test_a_run_stops_if_too_many_responses_cannot_be_scored():
    rollouts = recorded_rollouts((12, 8))
    strict, patient = (
        WeightedReward({"a": Part(exact)}, verdict="a", on_verifier_trouble=action)
        for action in ("stop", "ignore")
    )
    rollouts.verdicts[:10] = 2
    assert strict.reason_to_stop(rollouts) is None
    rollouts.verdicts[:11] = 2
    assert "11 of 20 responses could not be verified" in strict.reason_to_stop(rollouts)
    assert patient.reason_to_stop(rollouts) is None
    rollouts.verdicts[:] = 0
    rollouts.failed = {"b": 11}
    assert "11 of 20 responses got no score from reward.parts.b" in strict.reason_to_stop(rollouts)


def test_a_penalty_of_both_algorithm_and_reward_is_an_error():
    overlong = Part(partial(soft_overlong, max_length=8))
    twice = {"a": Part(MathReward(wrong=-1.0))}, {"a": Part(MathReward()), "overlong": overlong}
    for parts, message in zip(
        twice, ("both penalize a wrong answer", "apply the same penalty"), strict=True
    ):
        with pytest.raises(UserError, match=message):
            check_reward(build("dapo", configure=False), WeightedReward(parts, verdict="a"))
    check_reward(build("grpo", configure=False), WeightedReward(twice[1], verdict="a"))


CUSTOM = "+reward.parts.custom={_target_: tests.rewards.graded.custom, weight: 0.5}"


@pytest.mark.slow
def test_a_run_logs_each_part_and_the_answers_read(tmp_path):
    options = (CUSTOM, "reward=accuracy_format", "limits.max_responses=16")
    warm.passed(tmp_path, *options, *ONLY_TRAINING)
    with open(tmp_path / "metrics.csv") as file:
        row = list(csv.DictReader(file))[-1]
    names = ("accuracy", "format", "custom")
    accuracy, boxes, custom = (float(row[f"reward/{name}"]) for name in names)
    assert accuracy == float(row["accept_rate"]) and custom == 0.5
    assert float(row["reward"]) == pytest.approx(accuracy + 0.1 * boxes + 0.5 * custom, abs=1e-6)
    (file,) = (tmp_path / "rollouts").glob("*.parquet")
    table = pyarrow.parquet.read_table(file).to_pylist()
    assert {f"reward/{name}" for name in names} <= table[0].keys()
    assert all(
        rf"\boxed{{{r['answer_read']}}}" in r["response"] for r in table if r["reward/format"]
    )


@pytest.mark.slow
def test_run_stopped_by_its_reward_saves_untrained_responses(tmp_path):
    message = warm.refused(tmp_path, CUSTOM, "+reward.parts.custom.late=true")
    assert "raised KeyError: 'no such column'" in message
    assert "16 of 16 responses got no score from reward.parts.custom" in message
    (file,) = (tmp_path / "rollouts").glob("untrained_*.parquet")
    assert pyarrow.parquet.read_metadata(file).num_rows == 16 and str(file) in message


@pytest.mark.slow
def test_unusable_reference_answers_are_an_error_at_start(tmp_path):
    path = tmp_path / "data.csv"
    path.write_text("question,answer\n" + "".join(f'What is {i}?,"t(0,4]"\n' for i in range(24)))
    small = [override for override in warm.SMALL if not override.startswith("data.num")]
    data = ("data=file", f"data.path={path}", "data.val_fraction=0.2")
    message = warm.refused(tmp_path / "run", *small, *data, small=False)
    assert "24 of 24 checked reference answers cannot be parsed" in message
    assert "reward.on_verifier_trouble=ignore" in message


@pytest.mark.parametrize("setting", [{"truncated": "wrong"}, {"correct_above": 0.2}])
def test_reward_in_a_list_keeps_its_settings(setting):
    reward = WeightedReward({"exact": Part(exact)}, verdict="exact", **setting)
    alone, listed = (x(PROMPTS, TEXTS, [True] * 4) for x in (reward, as_reward([reward])))
    assert listed.verdicts.tolist() == alone.verdicts.tolist()


def test_answer_comes_from_the_part_that_decides():
    def reading(answer):
        return Part(lambda prompts, texts, truncated: Scores(torch.ones(4), None, [answer] * 4))

    reward = WeightedReward({"a": reading("a"), "b": reading("b")}, verdict=["a", "b"])
    assert reward(PROMPTS, TEXTS, [False] * 4).answers == ["a"] * 4


def test_failure_on_one_response_changes_no_other_verdict():
    def fragile(completions):
        return [1 / int(text) if text else None for text in completions]

    fragile.by_response = True
    parts = {"fragile": Part(fragile), "exact": Part(exact)}
    reward = WeightedReward(parts, verdict="fragile")
    sound, failing = (reward(PROMPTS[:2], ["", text], [False] * 2) for text in "10")
    assert failing.verdicts.tolist() == [sound.verdicts[0], 2]
