"""Rewards that are numbers, without correct and wrong responses."""

import pytest
import torch

from rlzoo.rewards.base import Scores
from rlzoo.rewards.calling import Part, ScoreTable
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt

TEXTS = ["0.2", "1.0", "0.95"]


def number(prompts, texts, truncated):
    return [float(text) for text in texts]


def score(reward, answer: str = "", texts=TEXTS, **options) -> tuple[bool, list[int]]:
    """(whether the responses have verdicts, the verdicts)"""
    table = ScoreTable([Prompt(f"p{i}", "This film is", answer) for i in range(len(texts))])
    table.texts = texts
    WeightedReward({"part": Part(reward)}, verdict="part", **options).score(
        table, range(3), ["part"]
    )
    return table.has_verdicts, table.verdicts.tolist()


def test_number_without_reference_answer_gives_no_verdict():
    assert score(number)[0] is False
    assert score(number, texts=["1.0", "0.0", "-1.0"]) == (True, [1, 0, 0])


def test_reference_answers_verdicts_or_limit_define_correct():
    assert score(number, answer="good") == (True, [0, 1, 0])
    assert score(number, correct_above=0.9) == (True, [0, 1, 1])

    def with_verdicts(prompts, texts, truncated):
        return Scores(torch.tensor(number(prompts, texts, truncated)), torch.tensor([1, 0, 1]))

    assert score(with_verdicts) == (True, [1, 0, 1])


@pytest.mark.parametrize("value", [0.5, 2.0, -3.0])
def test_one_other_value_is_enough(value):
    assert score(number, texts=["1", "0", str(value)])[0] is False


def half(prompts, texts, truncated):
    return [0.5 * (text == prompt.answer) for prompt, text in zip(prompts, texts, strict=True)]


def half_format(prompts, texts, truncated):
    return half(prompts, texts, truncated)


def half_verdicts(prompts, texts, truncated):
    return Scores(torch.tensor(half(prompts, texts, truncated)), torch.zeros(len(texts)))


@pytest.mark.parametrize(
    "reward, texts, options, warns",
    [
        (half, ["8", "9"], {}, True),
        (half, ["9", "9"], {}, False),  # all wrong
        (half, ["8", "9"], {"correct_above": 0.4}, False),
        (half_verdicts, ["8", "9"], {}, False),  # which call both wrong
        (half_format, ["8", "9"], {}, False),  # measures something else
        (number, ["0.5", "0"], {}, False),  # does not read the answer
        (number, ["1", "0"], {}, False),
    ],
)
def test_reward_that_calls_nothing_correct_is_told_once(reward, texts, options, warns, caplog):
    scored = WeightedReward({"part": Part(reward)}, verdict="part", **options)
    prompts = [Prompt("a", "4 + 4", "8"), Prompt("b", "4 + 4", "8")]
    for _ in range(2):
        scored(prompts, texts, [False, False])
    messages = [record.message for record in caplog.records]
    assert len(messages) == warns
    assert all("at least 1" in x and "reward.correct_above=0.25" in x for x in messages)
