"""Reads the final answer from a reference text, and decides whether it can be graded against."""

import re
from functools import lru_cache

from rlzoo.rewards.math.extraction import explicit_statement, final_answers, final_section
from rlzoo.rewards.math.languages import FOREIGN, split_words
from rlzoo.rewards.math.spelling import with_units

# A reference answer with more words than this is prose, and counts as unusable. A response that
# repeats it word for word is still correct.
MAX_WORDS = 6
EMPTY = "is empty"
NO_ANSWER = "stands for no answer"
# Data sets use these placeholders when a question has no final answer.
_PLACEHOLDERS = frozenset(
    "proof|proved|prove|notfound|not found|no answer|answer not found|n/a|na|null|nan|see solution"
    "|unknown|not available|not applicable|tbd|-|?".split("|")
)
# Matches the errors of spreadsheets in any language, such as #DIV/0!, #NAME? and #WERT!.
_CELL_ERROR = re.compile(r"#[¡¿]?[\w/]{2,12}[!?]|#N/?[ADV]|Err:\d{3}")
_WORD = re.compile(r"(?<![\\A-Za-z])[A-Za-z]{2,}(?![A-Za-z({])")
# Matches a LaTeX command, with the name of its environment if it has one.
COMMANDS = re.compile(r"\\[A-Za-z]+(?:\{(?:matrix|[a-z]*matrix|array|cases)\})?")
# Matches an answer that consists of words, with a letter that English does not have.
FOREIGN_TEXT = re.compile(rf"(?=.*[{FOREIGN}])[A-Za-z{FOREIGN}' -]+")


# Cached, because the responses of a group share their reference answer.
@lru_cache(maxsize=4096)
def read_reference_answer(reference: str) -> str:
    """Extracts the final answer from a reference text, and normalizes it, keeping its units.

    That is its last boxed answer, which may span several boxes, the text after "the answer is" or
    `####`, or else the whole text.
    """
    section = final_section(reference)
    if boxes := final_answers(section):
        return with_units(boxes[-1])
    if statement := explicit_statement(section):
        return with_units(statement.phrase)
    return with_units(re.sub(r"\\boxed\s*\{", "", section))


@lru_cache(maxsize=4096)
def unusable_reference(reference: str) -> str | None:
    """Returns why a reference answer cannot be used for grading, or None if it can.

    The reason, such as "is empty", completes a sentence that begins with the answer.

    This reads the text only. `MathReward.check_prompts` also parses expressions.
    """
    answer = read_reference_answer(reference)
    if not answer:
        return EMPTY
    if is_placeholder(answer):
        return NO_ANSWER
    if FOREIGN_TEXT.fullmatch(answer):
        num_words = len(split_words(answer))
    else:
        num_words = len(_WORD.findall(COMMANDS.sub(" ", answer)))
    return f"is a text of {num_words} words" if num_words > MAX_WORDS else None


def is_placeholder(answer: str) -> bool:
    """Returns whether a reference answer stands for a missing one, as `n/a` and `#REF!` do."""
    if answer == "Na":  # sodium
        return False
    return answer.strip(" .()[]").lower() in _PLACEHOLDERS or bool(_CELL_ERROR.fullmatch(answer))
