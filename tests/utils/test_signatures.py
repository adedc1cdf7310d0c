"""Annotations may use names that only a type checker imports."""

from typing import TYPE_CHECKING

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.types import Prompt
from rlzoo.utils.introspection import annotations_of

if TYPE_CHECKING:
    from decimal import Decimal


def test_reward_may_be_annotated_with_an_undefined_name():
    def is_seven(completions: list[Decimal], **columns) -> list[Decimal]:
        return [float(text == "7") for text in completions]

    prompts = [Prompt(id="0", question="3 + 4", answer="7")] * 2
    scores = as_reward(is_seven)(prompts, ["7", "8"], [False, False])
    assert scores.rewards.tolist() == [1.0, 0.0]


def test_only_arguments_with_defined_types_are_checked():
    def construct(size: int, price: Decimal, prices: list[Decimal] | None): ...

    assert annotations_of(construct) == {"size": int}
