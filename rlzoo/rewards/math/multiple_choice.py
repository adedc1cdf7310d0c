"""Grades an answer to a multiple-choice question by the option whose letter or value it gives."""

import re
from collections.abc import Callable

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.extraction import PROSE
from rlzoo.rewards.math.options import Options, choice_set, has_options, split_label, split_question
from rlzoo.rewards.math.spelling import finish
from rlzoo.rewards.math.values import LABEL, as_plain_text, tight

# A function that compares two normalized answers to a given question by their values.
GradeValue = Callable[[str, str], Verdict]
# Matches a line that begins with a label in lower case, such as "b) whale".
SMALL_LABEL = re.compile(r"^([ *]{0,9}\(?[a-j]\))(.*)", re.MULTILINE)


def single_choice_options(question: str, wanted: str) -> Options:
    """Returns the multiple-choice options, or {} if the reference answer picks several."""
    options = split_question(question).options
    if not options or named_option(wanted, options):
        return options
    return {} if choice_set(wanted) or has_options(wanted) else options


def grade_choice(
    wanted: str, answer: str, options: Options, grade_value: GradeValue
) -> Verdict | None:
    """Grades an answer by the option that it picks; None if that is inconclusive.

    An answer may choose at most one option.
    """
    if tight(wanted) == tight(answer):
        return Verdict.RIGHT
    is_verbatim = bool(options_with_text(answer, options))
    if split_question(answer).options and not is_verbatim:
        return Verdict.WRONG
    correct = named_option(wanted, options)
    chosen = named_option(answer, options)
    if chosen is None:
        is_correct = correct and _is_value_of(correct, answer, options, grade_value)
        return Verdict.RIGHT if is_correct else None
    value = split_label(answer)[1]
    if value and not is_verbatim:
        letters = _options_with_value(value, options, grade_value)
        if letters and chosen not in letters:
            return Verdict.WRONG
        # Words after the chosen letter are just an explanation. But if the letter is followed by a
        # value that matches no option, return None, so that the caller grades that value instead.
        if not letters and not PROSE.search(finish(value)):
            return None
    if correct:
        return Verdict(chosen == correct)
    return Verdict.RIGHT if _is_value_of(chosen, wanted, options, grade_value) else None


def named_option(answer: str, options: Options) -> str | None:
    """Returns the letter of the multiple-choice option that an answer names, or None.

    The answer may name the option by its letter or by its text.

    A capital letter is read as a label, even if it is also the value of another option.
    """
    if not options:
        return None
    letter, value = split_label(answer)
    is_label = letter in options and not value and not answer.islower()
    letters = options_with_text(answer, options)
    if len(letters) == 1 and not is_label:
        return letters[0]
    return letter if letter in options else None


def options_with_text(value: str, options: Options) -> list[str]:
    """Returns the letters of the options whose text equals `value`.

    `value` may begin with the option's label, such as "(B)".
    """
    texts = {letter: tight(as_plain_text(option)) for letter, option in options.items()}
    value = as_plain_text(value)
    label = LABEL.match(with_capital_labels(value))
    if label and texts.get(label[1]) == tight(value[label.end() :]):
        return [label[1]]
    value = tight(value)
    return [letter for letter, text in texts.items() if text == value]


def with_capital_labels(text: str) -> str:
    return SMALL_LABEL.sub(lambda line: line[1].upper() + line[2], text)


def _options_with_value(value: str, options: Options, grade_value: GradeValue) -> list[str]:
    """Returns the letters of the options that match a value.

    Options with the same text come first, which tells `5 m` from `5 km`. If there are none, the
    options with an equal value are returned.
    """
    return options_with_text(value, options) or [
        letter
        for letter, option in options.items()
        if not choice_set(option) and grade_value(option, value) is Verdict.RIGHT
    ]


def _is_value_of(letter: str, value: str, options: Options, grade_value: GradeValue) -> bool:
    """Returns whether `value` matches the multiple-choice option `letter` unambiguously.

    It is ambiguous if it also equals an option with a different text.
    """
    if grade_value(options[letter], value) is not Verdict.RIGHT:
        # This early return saves comparing `value` with every option in most cases.
        return False
    letters = _options_with_value(value, options, grade_value)
    return {options[x] for x in letters} == {options[letter]}
