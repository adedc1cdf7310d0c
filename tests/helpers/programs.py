"""Grades programs with the code reward."""

from collections.abc import Iterator

import pytest

from rlzoo.errors import UserError
from rlzoo.rewards.code.reward import CodeReward
from rlzoo.types import Prompt

ADD = "def f(a, b): return a + b"
SECONDS = 1.0  # limit of processor time


@pytest.fixture(scope="module")
def reward() -> Iterator[CodeReward]:
    try:
        reward = CodeReward(num_workers=1, seconds_per_program=SECONDS, memory_mb=256, partial=True)
    except UserError as error:
        pytest.skip(str(error))
    yield reward
    reward.close()


def graded(reward: CodeReward, program: str, tests: object) -> tuple[float, str]:
    prompt = Prompt("a", "?", "", row={"tests": tests})
    scores = reward([prompt], [f"```python\n{program}\n```"], [False])
    return float(scores.rewards[0]), scores.answers[0]
