"""Whether a written solution shows its work, and the forms of its last line."""

import re

from rlzoo.data.messages import THOUGHT_KEYS
from rlzoo.rewards.math.spelling import number
from rlzoo.types import Prompt

# The marks of the answer formats, and punctuation
MARKUP = re.compile(
    r"</?\w+>|\\(?:boxed|fbox|text|left|right)|(?:the )?(?:final )?answer(?: is)?"
    r"|\\[()\[\]]|\.(?!\d)|\*\*|[\s$#:,(){}]"
)
BOXED_LINE = re.compile(r"(?<=\n)\\boxed\{(.*)\}\Z")


def is_bare_answer(prompt: Prompt) -> bool:
    """Whether the solution of a prompt only states the reference answer."""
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
    """A solution whose last line is `#### ANSWER` if it was a box, as `rlzoo.data.rows` writes the
    solutions of GSM8K."""
    return BOXED_LINE.sub(r"#### \1", solution)
