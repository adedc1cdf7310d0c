"""Reads the kind of answer that the reference answer calls for from a response.

That is a value, or the letters of options. `extraction.py` finds the boxes and statements.
"""

import re
from functools import lru_cache

from rlzoo.rewards.math.choices import discusses_options, stated_choice
from rlzoo.rewards.math.extraction import (
    NEGATION,
    PROSE,
    explicit_statement,
    final_answers,
    final_section,
    joined_boxes,
    stated_answer,
)
from rlzoo.rewards.math.languages import without_copula
from rlzoo.rewards.math.multiple_choice import (
    SMALL_LABEL,
    named_option,
    options_with_text,
    single_choice_options,
    with_capital_labels,
)
from rlzoo.rewards.math.options import (
    Options,
    Question,
    choice_set,
    named_letters,
    split_label,
    split_question,
    stated_letters,
    without_listed_options,
)
from rlzoo.rewards.math.references import COMMANDS
from rlzoo.rewards.math.spelling import finish, normalise, with_units
from rlzoo.rewards.math.symbols import without_symbol_digits
from rlzoo.rewards.math.text_commands import unwrap_text
from rlzoo.rewards.math.values import SCALE, THOUSANDS, outside_groups, tight
from rlzoo.rewards.math.working import result_of_working


# Cached, because the verdict, the search for copies and the log all read the same response.
@lru_cache(maxsize=1)
def read_answers(wanted: str, response: str, question: str = "") -> tuple[str, ...]:
    """Returns the candidates for a response's final answer, or () if it has none.

    Args:
        wanted: the result of `read_reference_answer`. If it is an option's letter, the response is
            searched for letters.
        question: the text of the question. If it lists options, both letters and values are read.
    """
    section = final_section(response)
    if boxes := final_answers(section):
        result = _read_working(wanted, section, boxes[0])
        return boxes if result is None else (result, *boxes)
    if len(section) < 2 * len(wanted) + 100 and tight(wanted) == tight(with_units(section)):
        return (section.strip(),)
    if single_choice_options(question, wanted):
        answer = _read_letter_or_value(wanted, section, split_question(question))
    elif choice_set(wanted):
        answer = _read_letters(section, split_question(question))
        # These letters are numbers too.
        if answer is None and wanted in ("e", "i"):
            answer = _read_value(wanted, section)
    else:
        answer = _read_value(wanted, section)
    return () if answer is None else (answer,)


def _read_working(wanted: str, section: str, box: str) -> str | None:
    """Returns the result of the working in the last box, if a single value is expected."""
    result = result_of_working(box, with_name="=" in wanted)
    if result is None or len(joined_boxes(section)) > 1 or named_letters(box):
        return None
    value = THOUSANDS.sub("0", finish(wanted))
    is_single = not re.search(r"[,;]|=.*=", outside_groups(value))
    return result if is_single and not PROSE.search(unwrap_text(value)) else None


def _read_letter_or_value(wanted: str, section: str, question: Question) -> str | None:
    """Extracts the answer to a multiple-choice question from a text without a box.

    It returns only one reading, because a letter and a value would give the response two guesses.
    """
    options = question.options
    # Labels in lower case may number steps. They name options if one has its option's text.
    if any(options_with_text(with_units(x[0]), options) for x in SMALL_LABEL.finditer(section)):
        section = with_capital_labels(section)
    unlisted = without_listed_options(section)
    if statement := explicit_statement(unlisted):
        phrase = without_copula(with_units(statement.phrase))
        if named_letters(phrase) or named_option(phrase, options):
            return phrase
    lines = unlisted.strip().split("\n")
    # If the reference answer is not one of the options, the letters in the question may label
    # sub-questions rather than choices.
    if not named_option(wanted, options):
        return stated_choice(lines[-1], question) or _read_value(wanted, section)
    is_remark = split_question(lines[-1]).options or discusses_options(lines[-1], options)
    if statement and not re.match(NEGATION, statement.phrase):
        is_remark = False
    value = None if is_remark else _read_value(wanted, unlisted, options)
    is_option = value is not None and normalise(value) in map(finish, options.values())
    if statement and is_option:
        return value
    choice = _unlabelled_option(lines[-1], options) or stated_choice(section, question)
    if choice or is_option:
        return choice or value
    return _unlabelled_option(lines[0], options) or value


def _read_letters(section: str, question: Question) -> str | None:
    unlisted = without_listed_options(section)
    if letters := stated_letters(explicit_statement(unlisted)):
        return ", ".join(sorted(letters))
    last_line = unlisted.strip().rpartition("\n")[2]
    return _unlabelled_option(last_line, {}) or stated_choice(section, question)


def _unlabelled_option(line: str, options: Options) -> str | None:
    """Reads a line that is just an option's text (`whale`) or bare letters (`b`, `ABD`).

    The result is None for any other line.
    """
    phrase = without_copula(with_units(line))
    if letters := choice_set(phrase):
        return None if re.search(r"\b[A-J]\b", phrase) else ", ".join(sorted(letters))
    is_labelled = split_label(phrase)[0] is not None and phrase not in options.values()
    return phrase if options_with_text(phrase, options) and not is_labelled else None


def _read_value(wanted: str, section: str, options: Options | None = None) -> str | None:
    """Extracts the final value from a text that has no boxed answer.

    If a number is expected, the digits in symbols such as `cm^2` are ignored. Otherwise they are
    kept, because the reference answer may itself be such a symbol.
    """
    value = _stated_value(wanted, section)
    expected = options.values() if options else [wanted]
    if value is None or any(_has_letters(_bare_value(answer)) for answer in expected):
        return value
    text = without_symbol_digits(section)
    other = None if text == section else _stated_value(wanted, text)
    if other is None:
        return value
    old, new = (_bare_value(with_units(x), attached_units=True) for x in (value, other))
    return other if new != old and not _has_letters(new) else value


def _stated_value(wanted: str, section: str) -> str | None:
    statement = stated_answer(section)
    if statement is None:
        return None
    phrase = with_units(statement.phrase)
    # A statement loses its article, which may belong to a name such as "The Hague".
    if wanted.lower() == f"the {phrase.lower()}" and wanted.lower() in section.lower():
        return wanted
    value = finish(phrase)
    is_answer = tight(wanted) == tight(phrase) or (value and not PROSE.search(value))
    text = statement.phrase if is_answer or statement.expression is None else statement.expression
    text = text.strip(" *\n").rstrip(".,;:!? ")
    text = re.sub(r"^\\[\[(]|\\[\])]$", "", text).strip()
    return text.strip("$ ") if "$" not in text.strip("$") else text


def _bare_value(answer: str, attached_units: bool = False) -> str:
    """Removes an answer's name ("x ="), scale word ("million") and unit."""
    return finish(SCALE.sub("", answer).rpartition("=")[2].strip(), attached_units)


def _has_letters(value: str) -> bool:
    return bool(re.search("[A-Za-z]", COMMANDS.sub("", value)))
