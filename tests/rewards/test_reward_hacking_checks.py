"""The check before a run shows responses that do no work and are called correct."""

import re

import pytest

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.rewards.checks import try_reward
from rlzoo.types import Prompt

PROMPTS = [Prompt(f"p{i}", f"What is {i}0 + 7?", f"{i}7") for i in range(1, 5)]
LOOPHOLES = {  # whether a response is correct
    "an empty response": lambda text, prompt: text in prompt.answer,
    "the question itself": lambda text, prompt: "+ 7" in text,
    "a refusal": lambda text, prompt: "sorry" in text,
    "a list of several answers": lambda text, prompt: f"{{{prompt.answer}}}" in text,
    None: lambda text, prompt: text.endswith(f"{{{prompt.answer}}}"),
}


@pytest.mark.slow
@pytest.mark.parametrize("group_size", [None, 1, 3, 8])
@pytest.mark.parametrize("policy", LOOPHOLES)
def test_each_loophole_is_shown_with_its_reward(policy, group_size, caplog):
    def reward(prompts, texts, truncated):
        assert group_size is None or len(texts) % group_size == 0
        return [2.5 * LOOPHOLES[policy](*pair) for pair in zip(texts, prompts, strict=True)]

    reward.by_response = group_size is None
    try_reward(as_reward(reward), PROMPTS, group_sizes=[group_size or 8])
    assert [name for name in LOOPHOLES if name and name in caplog.text] == [policy] * bool(policy)
    assert ("earns 2.5" in caplog.text) == bool(policy)


@pytest.mark.parametrize("pattern", ["<answer>(.*?)</answer>", r"\\boxed\{(.*?)\}"])
@pytest.mark.parametrize("policy", ["an empty answer", "several answers in one"])
def test_loophole_behind_a_format_is_shown(pattern, policy, caplog):
    def is_accepted(text, answer):
        found = re.search(pattern, text)
        if found is None:
            return False
        return found[1] in answer if policy == "an empty answer" else answer in found[1]

    def reward(completions, answer):
        return [*map(float, map(is_accepted, completions, answer, strict=True))]

    try_reward(as_reward(reward), PROMPTS)
    assert policy in caplog.text


def test_points_for_the_format_name_the_limit(caplog):
    def points(completions, answer):
        return [3.0 if x == a else 1.0 for x, a in zip(completions, answer, strict=True)]

    reward = as_reward(points)
    try_reward(reward, PROMPTS)
    assert "a refusal" in caplog.text and "reward.correct_above" in caplog.text
    caplog.clear()
    reward.correct_above = 2
    try_reward(reward, PROMPTS)
    assert not caplog.text


def test_verifier_resists_all_but_for_chance(caplog):
    reward = as_reward("math")
    try_reward(reward, [Prompt("chance", "What is 0 + 7 more than 0, if not 7?", "7"), *PROMPTS])
    reward.close()
    assert not caplog.text
