"""Extracts reference answers from the cells of a data file, and detects their format."""

import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from rlzoo.data.cell_text import (
    is_filled,
    normalize_number,
    to_list,
    to_number,
    to_text,
)
from rlzoo.data.tables import InvalidRow
from rlzoo.errors import UserError
from rlzoo.rewards.math.extraction import (
    FILLER,
    PROSE,
    boxed_answer,
    closed_boxes,
    final_section,
    last_tag,
    may_have_sections,
    without_thoughts,
)

_BOXES = (r"\boxed", r"\fbox", r"\framebox")
# Two `\boxed{...}` expressions may form one answer if they start at most this many characters
# apart.
_BOX_DISTANCE = 200
# Captures the rest of the line after "answer is". The lookahead finds every occurrence in a line.
_SENTENCE = re.compile(r"answer is\b[: ]*(?=([^\n]+))", re.IGNORECASE)
# The answer may also stand on a later line than "answer is", after the end of bold text, or after a
# line that opens a formula.
_WRAPPED_SENTENCE = re.compile(
    r"answer is\b(?:[:\s]|\*\*(?=[:\s])|(?:\\\[|\$\$)(?= *\r?\n))*+(?=([^\n]+))", re.IGNORECASE
)
# Matches the gap between an answer and a reason or a further sentence, as in "$5$. I hope so."
_NEXT_SENTENCE = re.compile(r"\. +(?=[A-Z][a-z']*,? [a-z])|, (?:because|since) ")
# Matches the start of a name up to an abbreviation, such as "St" or "John F", but not an option's
# letter or a number with its unit.
_ABBREVIATION = re.compile(r"(?![A-E]\Z)\D*\b[A-Z][a-z]{0,2}")
# Matches a serialized list of quoted answers. It does not match [1, 2], which is an interval.
_LIST = re.compile(r"""\[".*"\]|\['(?=(?s:.*)'\]\Z).*',?\s+'.*'\]""")
_NUMBERS = re.compile(r"\[[-+\d.,eE\s]+\]")
# Matches a list of one answer, as pandas writes it to a CSV file.
_SINGLE_LIST = re.compile(r"\['[^']+'\]")
# Matches a list in which Python has put double quotes around the texts with an apostrophe.
_MIXED_LIST = re.compile(r"""\[(?:'[^']*', |"[^"]*", )+(?:'[^']*'|"[^"]*")\]""")
# Matches a comma that separates no thousands, as in 0,125 or (3,100) or 1,2,100.
_OTHER_COMMA = re.compile(r"^-?0,|(?<!\\)[(\[][^()\[\]]*,|\\\{[^{}]*,|\d,\d,|(?:\d{4}|\.\d+),\d")


def plain(value: Any) -> str:
    """Reads a cell that holds only the answer, as a string or a number."""
    text = "" if isinstance(value, list) else to_text(value)
    if isinstance(value, list) or _LIST.fullmatch(text):
        raise InvalidRow("is a list; set data.answer_format=any_of to accept any of its elements")
    if ends_in_section(text):
        raise InvalidRow("contains text with #### headings, not just an answer")
    if "####" in text:
        raise InvalidRow(
            "contains a solution; set data.answer_format=hashes to use the text after ####"
        )
    # "nan" is a missing value that was converted to a string.
    if text.lower() == "nan":
        raise InvalidRow("is nan")
    return normalize_number(text)


def boxed(value: Any) -> str:
    r"""Extracts the answer from the last `\boxed{...}`, `\boxed 5` or `\fbox{...}` of a text.

    Earlier boxes that belong to the same answer are included, as when the verifier reads a
    response.
    """
    text = to_text(value)
    start = last = max(map(text.rfind, _BOXES))
    if closed_boxes(text[last:]):
        while True:
            window = max(0, start - _BOX_DISTANCE)
            previous = max(text.rfind(box, window, start) for box in _BOXES)
            if previous < 0:
                return plain(boxed_answer(text[start:]))
            start = previous
    boxes = closed_boxes(text)
    if text.rfind(r"\boxed") >= (boxes[-1].end if boxes else 0):
        raise InvalidRow(r"ends in a \boxed{ that is empty or not closed")
    if not boxes:
        raise InvalidRow("contains no \\boxed{...}")
    return plain(boxes[-1].content)


def hashes(value: Any) -> str:
    """Extracts the answer after the last `####` (GSM8K's format), without thousands separators."""
    _, mark, answer = to_text(value).rpartition("####")
    if not mark:
        raise InvalidRow("contains no ####")
    # Keep only the first line, since MetaMath continues with "The answer is: ...".
    answer, _, below = answer.strip().partition("\n")
    if is_heading_of(answer, below):
        # A displayed formula may have its delimiters on lines of their own.
        answer = next((line for line in below.splitlines() if re.search(r"\w", line)), below)
    if _OTHER_COMMA.search(answer):
        return plain(answer)
    return plain(re.sub(r"(?<=\d),(?=\d{3}(?!\d))", "", answer))


def is_heading_of(line: str, below: str) -> bool:
    """Returns whether a line such as "Final Answer" is a heading, and the answer is below it."""
    if not below.strip() or re.search(r"\d", line) or not PROSE.search(line):
        return False
    is_announced = "answer" in line.lower() or re.match(r"[-*\s]*[\d$\\]", below)
    return bool(is_announced) and cell_format(below) == "plain"


def sentence(value: Any) -> str:
    """Extracts the rest of the sentence after the last "answer is" (MetaMath's format)."""
    answers = _WRAPPED_SENTENCE.findall(to_text(value))
    if not answers:
        raise InvalidRow('contains no "answer is"')
    # "Check that the answer is correct" does not replace an earlier answer.
    stated = [x for x in answers if not re.match(r"correct\b", x)] or answers
    answer = first_clause(without_filler(stated[-1]))
    # If the whole sentence is bold, only its closing mark follows the answer.
    if answer.count("**") == 1:
        answer = re.sub(r"\*\*\.?\s*\Z", "", answer)
    return plain(answer.strip().removesuffix("."))


def without_filler(answer: str) -> str:
    """Removes words such as "therefore" before a value, but not the article of "The Hague"."""
    filler = FILLER.match(answer)
    rest = answer[filler.end() :] if filler else ""
    return rest if rest.strip(" .") and not PROSE.match(rest) else answer


def first_clause(text: str) -> str:
    """Cuts a text before a reason or a further sentence."""
    clauses = (text[: gap.start()] for gap in _NEXT_SENTENCE.finditer(text))
    return next((clause for clause in clauses if not _ABBREVIATION.fullmatch(clause)), text)


def first(value: Any) -> str:
    """Reads the first element of a list as the answer."""
    return plain(to_list(value)[0])


def accepted_answers(value: Any, is_declared: bool = False) -> list[str]:
    """Returns all correct answers in a cell, which holds a list of alternatives or one answer.

    Args:
        is_declared: whether the user has said that the cells are lists. Otherwise the text [1, 2]
            is an interval.
    """
    text = value.strip() if isinstance(value, str) else ""
    is_text_list = re.match(r"""\[\s*["']""", text) or (is_declared and _NUMBERS.fullmatch(text))
    values = to_list(value) if isinstance(value, list) or is_text_list else [value]
    return [*map(plain, values)]


def first_accepted(value: Any) -> str:
    return accepted_answers(value)[0]


def all_elements(value: Any) -> str:
    """Joins a list of required answers into one answer, such as `1, 3`.

    A correct response must give every element.
    """
    return ", ".join(map(plain, to_list(value)))


def any_text(value: Any) -> str:
    """Converts any answer to text, with dicts and lists as JSON.

    Reward functions get the original dict or list.
    """
    is_text = not isinstance(value, dict | list)
    return to_text(value) if is_text else json.dumps(to_number(value), default=str)


ANY = "any"
ANY_OF = "any_of"
# In these answer formats, a cell holds a worked solution that contains the answer.
SOLUTION_FORMATS = ("boxed", "hashes", "sentence")
ANSWER_FORMATS: dict[str, Callable[[Any], str]] = {
    "plain": plain,
    "boxed": boxed,
    "hashes": hashes,
    "sentence": sentence,
    "first": first,
    "all": all_elements,
    # For a list of alternative answers, this parser returns the first answer.
    # `Prompt.accepted_answers` holds the whole list.
    ANY_OF: first_accepted,
    ANY: any_text,
}


def answer_parser(answer_format: str) -> Callable[[Any], str]:
    """Returns the function that extracts answers of a given format, such as "boxed".

    The format is a key of ANSWER_FORMATS.
    """
    parse = ANSWER_FORMATS[answer_format]
    if answer_format in ("plain", *SOLUTION_FORMATS):
        parse = partial(read_final_section, parse=parse)
    return parse


def has_sections(value: Any) -> bool:
    """Returns whether a cell may contain `<think>` reasoning or an `<answer>` element."""
    return isinstance(value, str) and may_have_sections(value)


def is_tagged(text: str) -> bool:
    """Returns whether a text has an `<answer>` element after its `<think>` reasoning."""
    return last_tag(without_thoughts(text)) is not None


def read_final_section(value: Any, parse: Callable[[Any], str]) -> str:
    """Extracts a reference answer from the text after any `<think>` reasoning.

    The verifier reads the same part of a response. The format inside an `<answer>` element is
    detected separately, so `parse` does not apply to it.
    """
    if not has_sections(value):
        return parse(value)
    if is_tagged(value):
        return final_answer(value)
    section = final_section(value)
    if not section.strip():
        raise InvalidRow("has no answer after its reasoning")
    return parse(section)


def final_answer(text: str) -> str:
    """Extracts the answer from a text of unknown format, ignoring `<think>` reasoning.

    The answer may be in `<answer>` tags, in a box, or after #### or "answer is". Otherwise the
    whole text is the answer.
    """
    if has_sections(text):
        text = final_section(text)
    answer_format = cell_format(text)
    if answer_format in SOLUTION_FORMATS:
        return ANSWER_FORMATS[answer_format](text)
    return normalize_number(to_text(text))


def format_evidence(cells: Sequence[Any]) -> list[Any]:
    """Prepares the cells of an answer column for detecting their answer format.

    The `<think>` reasoning is removed from each cell. Empty cells and those with an `<answer>`
    element are left out, since they fit any format.
    """
    evidence = []
    for cell in cells:
        if not is_filled(cell) and not isinstance(cell, list | dict):
            continue
        if not has_sections(cell):
            evidence.append(cell)
        elif not is_tagged(cell):
            evidence.append(final_section(cell))
    return evidence


def has_work(value: Any) -> bool:
    """Returns whether a cell has `<think>` reasoning, or text outside its `<answer>` element."""
    if not has_sections(value):
        return False
    rest = re.sub("(?i)</?answer>", "", value).replace("\r\n", "\n")
    return bool(rest.strip() != final_section(value).strip())


def detect_format(values: Sequence[Any], column: str, accepts_any: bool) -> str:
    """Detects how a column writes its answers, such as "boxed" or "plain".

    With `accepts_any`, it may fall back to the format `any`, which accepts any answer as text.

    The fallback applies if `detect_answer_format` fails, if no value can be parsed in the detected
    format, or if the values are lists that a reward function may interpret in its own way.
    """
    try:
        answer_format = detect_answer_format(values, column)
    except UserError:
        if not accepts_any:
            raise
        return ANY
    if values and all(map(is_single_list, values)) and not accepts_any:
        return ANY_OF
    filled = [*filter(is_filled, values)] if accepts_any else []
    is_single = (isinstance(value, list) and len(value) == 1 for value in filled)
    if answer_format == ANY_OF and not all(is_single):
        return ANY
    for value in filled:
        with suppress(InvalidRow):
            ANSWER_FORMATS[answer_format](value)
            return answer_format
    return ANY if filled else answer_format


def is_single_list(value: Any) -> bool:
    """Returns whether a cell is read as a list of one text, such as ['18'] in a CSV file."""
    return bool(_SINGLE_LIST.fullmatch(str(value)))


def has_answer_mark(text: str) -> bool:
    """Returns whether a text has ####, other than in a Markdown heading of a worked solution."""
    above, mark, rest = text.rpartition("####")
    line, _, below = rest.partition("\n")
    is_titled = line.lstrip(" *")[:1].isalpha()
    has_answer = any(box in (rest if is_titled else below) for box in _BOXES)
    # MetaMath repeats the answer below its mark.
    if below.strip() and line.strip() not in below:
        has_answer |= bool(_SENTENCE.search(below)) or any(box in above for box in _BOXES)
    is_heading = (has_answer and any(map(str.isalpha, line))) or ends_in_section(text)
    return bool(mark) and not is_heading


def ends_in_section(text: str) -> bool:
    """Returns whether a text's last #### is one of several headings, and has text below it."""
    above, _, rest = text.rpartition("\n#### ")
    title, _, below = rest.partition("\n")
    has_body = bool(below.strip()) and not _SENTENCE.search(below)
    return "#### " in above and has_body and any(map(str.isalpha, title))


def cell_format(value: Any) -> str:
    """Guesses the answer format of a single cell."""
    text = value.strip() if isinstance(value, str) else ""
    if isinstance(value, list) or _LIST.fullmatch(text):
        return ANY_OF
    if _MIXED_LIST.fullmatch(text):
        return ANY_OF
    if has_answer_mark(text):
        return "hashes"
    if any(box in text for box in _BOXES):
        return "boxed"
    return "sentence" if _SENTENCE.search(text) else "plain"


def detect_answer_format(values: Sequence[Any], column: str) -> str:
    """Returns the answer format that all values of a column share.

    Raises:
        UserError: the formats differ, or the answers are objects.
    """
    values = [value for value in values if value is not None]
    if objects := [value for value in values if isinstance(value, dict)]:
        raise UserError(
            f"{column} contains objects, such as {any_text(objects[0]):.100}, which can't be "
            "compared with a response's answer. Use the reward function that the dataset was made "
            "for, or select a field with dot notation in data.answer_column. Fields: "
            f"{sorted(objects[0])}."
        )
    formats = [cell_format(value) for value in values]
    special = [name for name in formats if name != "plain"]
    if not special:
        return "plain"
    # A column of lists may also have plain cells, for questions with only one correct answer.
    if {*special} == {ANY_OF}:
        return ANY_OF
    name = max(ANSWER_FORMATS, key=special.count)
    if (count := special.count(name)) < len(values):
        raise UserError(
            f"{column} mixes several answer formats: {count} of the first {len(values)} are "
            f"{name!r}. Set data.answer_format, and add data.on_bad_row=skip to skip the other "
            "rows."
        )
    return name


def bare_answer(value: Any) -> str:
    """Reduces a cell to its final answer as plain text, so that two columns can be compared.

    List brackets, worked solutions and dollar signs are removed.
    """
    for convert in (all_elements, hashes, boxed, plain):
        try:
            return convert(value).strip("$ ")
        except InvalidRow:
            continue
    return str(value)
