"""Detects solutions that only state the answer, and reformats a solution's last line."""

import re

from rlzoo.data.messages import THOUGHT_KEYS
from rlzoo.rewards.math.spelling import number
from rlzoo.types import Prompt

# Matches punctuation, and the markup that answer formats put around an answer.
MARKUP = re.compile(
    r"</?\w+>|\\(?:boxed|fbox|text|left|right)|(?:the )?(?:final )?answer(?: is)?"
    r"|\\[()\[\]]|\.(?!\d)|\*\*|[\s$#:,(){}]"
)
BOXED_LINE = re.compile(r"(?<=\n)\\boxed\{(.*)\}\Z")


def is_bare_answer(prompt: Prompt) -> bool:
    """Returns whether a prompt's solution is just the reference answer, without reasoning."""
    messages = prompt.completion or ()
    if not prompt.answer or any(x.get(key) for x in messages for key in THOUGHT_KEYS):
        return False
    solution = without_markup(prompt.solution or "")
    answers = [*map(without_markup, prompt.accepted_answers)]
    value = number(solution)
    return solution in answers or (value is not None and value in map(number, answers))


def without_markup(text: str) -> str:
    return MARKUP.sub("", text.lower())


def with_hashes(solution: str) -> str:
    r"""Rewrites the `\boxed{}` last line of a solution as `#### ANSWER`, as in GSM8K.

    This undoes the box that `rlzoo.data.rows` puts into the solutions of GSM8K.
    """
    return BOXED_LINE.sub(r"#### \1", solution)
