"""A verl function that needs the prompt stops the run at startup, and no other function does."""

import random
import re
from dataclasses import replace

import pytest

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.errors import UserError
from rlzoo.rewards.checks import check_parts
from rlzoo.types import Prompt

HEADER = "<|im_start|>assistant"
PROMPT = Prompt("p", f"Add 10 and 3. End with RESULT and the number.\n{HEADER}\n", "13")
THINKING = replace(PROMPT, question=f"{PROMPT.question}<think>", opens_think=True)


def with_format_points(solution_str, ground_truth):
    reply = solution_str.partition(HEADER)[2]
    return 0.5 * solution_str.endswith("</answer>") + (f">{ground_truth}</answer>" in reply)


def with_length_penalty(solution_str, ground_truth):
    return with_format_points(solution_str, ground_truth) - len(solution_str) / 1000


def failing(solution_str, ground_truth):
    return float(ground_truth in solution_str.split(HEADER)[1])


def puzzle(solution_str, ground_truth):
    """Accepts an equation, which the reference answer is not."""
    if equation := re.search("<answer>(.*)</answer>", solution_str.partition(HEADER)[2]):
        return 1.0 if equation[1] == "10 + 3" else 0.1
    return 0.0


def with_one_thought(solution_str, ground_truth):
    reply = solution_str.partition(HEADER)[2]
    return float(reply.count("<think>") == 1 and f">{ground_truth}</answer>" in reply)


@pytest.mark.quick("with_format_points-plain")
@pytest.mark.parametrize("prompt", [PROMPT, THINKING], ids=["plain", "thinking"])
@pytest.mark.parametrize(
    "function", [with_format_points, with_length_penalty, failing, puzzle, with_one_thought]
)
def test_reward_that_needs_the_prompt_is_an_error(function, prompt):
    reward = as_reward(function)
    with pytest.raises(UserError, match=r"Set reward\.whole_text=true"):
        check_parts(reward, [prompt])
    reward.whole_text = True
    check_parts(reward, [prompt])


def either_way(solution_str, ground_truth):
    return float(ground_truth in solution_str.rpartition(HEADER)[2])


def with_own_format(solution_str, ground_truth):
    return float(ground_truth in solution_str.partition("RESULT")[2])


def only_length(solution_str):
    return min(len(solution_str) / 100, 1.0)


@pytest.mark.parametrize("function", [either_way, with_own_format, only_length])
def test_reward_that_works_without_the_prompt_starts(function):
    check_parts(as_reward(function), [PROMPT])


@pytest.mark.slow
def test_random_reward_starts():
    generator = random.Random(0)
    reward = as_reward(lambda solution_str: float(generator.random() < 0.1))
    for _ in range(50):
        check_parts(reward, [PROMPT])
