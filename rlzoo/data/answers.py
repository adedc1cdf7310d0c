"""Extracts reference answers from the cells of a data file, and detects their format."""

import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from rlzoo.compatibility.defaults import PARSER_VERSION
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
    boxed_answer,
    closed_boxes,
    final_section,
    last_tag,
    may_have_sections,
    without_thoughts,
)
from rlzoo.utils.first_release import began_before

_BOXES = (r"\boxed", r"\fbox", r"\framebox")
# Two `\boxed{...}` expressions may form one answer if they start at most this many characters
# apart.
_BOX_DISTANCE = 200
# Captures the rest of the line after "answer is". The lookahead finds every occurrence in a line.
_SENTENCE = re.compile(r"answer is\b[: ]*(?=([^\n]+))", re.IGNORECASE)
# From `parser_version=4`, the answer may also stand on a later line than "answer is", after the
# end of bold text, or after a line that opens a formula.
_WRAPPED_SENTENCE = re.compile(
    r"answer is\b(?:[:\s]|\*\*(?=[:\s])|(?:\\\[|\$\$)(?= *\r?\n))*+(?=([^\n]+))", re.IGNORECASE
)
# Matches the gap between an answer and a reason or a further sentence, as in "$5$. I hope so."
# A short word before the period, such as "St", may be an abbreviation.
_NEXT_SENTENCE = re.compile(
    r"(?:(?<=[0-9$)}%*])|(?<=[a-z]{3})|(?<=^[A-E]))"
    r"(?:\. +(?=[A-Z][a-z]*,? [a-z])|, (?:because|since) )"
)
# `parser_version=1` uses this pattern, which finds only the first "answer is" of a line.
_FIRST_SENTENCE = re.compile(r"answer is\b[: ]*([^\n]+)", re.IGNORECASE)
# Matches a serialized list of quoted answers. It does not match [1, 2], which is an interval.
_LIST = re.compile(r"""\[".*"\]|\['(?=(?s:.*)'\]\Z).*',?\s+'.*'\]""")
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
        raise InvalidRow("is a list; data.answer_format=any_of accepts each of its elements")
    if ends_in_section(text):
        raise InvalidRow("holds a text with #### headings, not just an answer")
    if "####" in text:
        raise InvalidRow("holds a solution; data.answer_format=hashes takes the text after ####")
    # "nan" is a missing value that was converted to a string.
    if text.lower() == "nan":
        raise InvalidRow("is nan")
    return normalize_number(text)


def boxed(value: Any, legacy: bool = False) -> str:
    r"""Extracts the answer from the last `\boxed{...}`, `\boxed 5` or `\fbox{...}` of a text.

    Earlier boxes that belong to the same answer are included, as when the verifier reads a
    response. `legacy` is for a `parser_version` below 4.
    """
    text = to_text(value)
    start = last = max(map(text.rfind, _BOXES))
    if closed_boxes(text[last:]):
        while True:
            window = max(0, start - _BOX_DISTANCE)
            previous = max(text.rfind(box, window, start) for box in _BOXES)
            if previous < 0:
                return plain(boxed_answer(text[start:], legacy))
            start = previous
    boxes = closed_boxes(text, legacy)
    if text.rfind(r"\boxed") >= (boxes[-1].end if boxes else 0):
        raise InvalidRow(r"ends in a \boxed{ that is empty or not closed")
    if not boxes:
        raise InvalidRow(r"holds no \boxed{...}")
    return plain(boxes[-1].content)


def hashes(value: Any) -> str:
    """Extracts the answer after the last `####` (GSM8K's format), without thousands separators."""
    _, mark, answer = to_text(value).rpartition("####")
    if not mark:
        raise InvalidRow("holds no ####")
    # Keep only the first line, since MetaMath continues with "The answer is: ...".
    answer = answer.strip().partition("\n")[0]
    if _OTHER_COMMA.search(answer) and not began_before(0, 9):
        return plain(answer)
    return plain(re.sub(r"(?<=\d),(?=\d{3}(?!\d))", "", answer))


def sentence(value: Any, pattern: re.Pattern[str] = _WRAPPED_SENTENCE) -> str:
    """Extracts the rest of the sentence after the last "answer is" (MetaMath's format)."""
    answers = pattern.findall(to_text(value))
    if not answers:
        raise InvalidRow('holds no "answer is"')
    answer = answers[-1]
    if pattern is _WRAPPED_SENTENCE:
        # "Check that the answer is correct" does not replace an earlier answer.
        stated = [x for x in answers if not re.match(r"correct\b", x)] or answers
        answer = _NEXT_SENTENCE.split(stated[-1])[0]
        # If the whole sentence is bold, only its closing mark follows the answer.
        if answer.count("**") == 1:
            answer = re.sub(r"\*\*\.?\s*\Z", "", answer)
    return plain(answer.strip().removesuffix("."))


def first(value: Any) -> str:
    """Reads the first element of a list as the answer."""
    return plain(to_list(value)[0])


def accepted_answers(value: Any) -> list[str]:
    """Returns all correct answers in a cell, which holds a list of alternatives or one answer."""
    is_text_list = isinstance(value, str) and re.match(r"""\s*\[\s*["']""", value)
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


def answer_parser(answer_format: str, parser_version: int) -> Callable[[Any], str]:
    """Returns the function that extracts answers of a given format, such as "boxed".

    The format is a key of ANSWER_FORMATS.
    """
    parse = ANSWER_FORMATS[answer_format]
    if answer_format == "sentence" and parser_version < 4:
        parse = partial(sentence, pattern=_FIRST_SENTENCE if parser_version == 1 else _SENTENCE)
    if answer_format == "boxed":
        parse = partial(boxed, legacy=parser_version < 4)
    if answer_format in ("plain", *SOLUTION_FORMATS):
        parse = partial(read_final_section, parse=parse, parser_version=parser_version)
    if answer_format != ANY and parser_version < 4:
        return lambda value: normalize_number(parse(value), keeps_scripts=False)
    return parse


def has_sections(value: Any, parser_version: int) -> bool:
    """Returns whether a cell may contain `<think>` reasoning or an `<answer>` element.

    It is always False before `parser_version=3`, which introduced these tags.
    """
    return parser_version > 2 and isinstance(value, str) and may_have_sections(value)


def is_tagged(text: str) -> bool:
    """Returns whether a text has an `<answer>` element after its `<think>` reasoning."""
    return last_tag(without_thoughts(text)) is not None


def read_final_section(value: Any, parse: Callable[[Any], str], parser_version: int) -> str:
    """Extracts a reference answer from the text after any `<think>` reasoning.

    The verifier reads the same part of a response. The format inside an `<answer>` element is
    detected separately, so `parse` does not apply to it.
    """
    if not has_sections(value, parser_version):
        return parse(value)
    if is_tagged(value):
        return final_answer(value, parser_version)
    section = final_section(value, legacy=parser_version < 4)
    if not section.strip():
        raise InvalidRow("has no answer after its thoughts")
    return parse(section)


def final_answer(text: str, parser_version: int = PARSER_VERSION) -> str:
    """Extracts the answer from a text of unknown format, ignoring `<think>` reasoning.

    The answer may be in `<answer>` tags, in a box, or after #### or "answer is". Otherwise the
    whole text is the answer.
    """
    if has_sections(text, parser_version):
        text = final_section(text, legacy=parser_version < 4)
    else:
        # Older parsers read the last `<answer>` element, even inside the reasoning.
        text = last_tag(text) or text
    answer_format = cell_format(text)
    if answer_format == "sentence" and parser_version < 4:
        return sentence(text, _SENTENCE)
    if answer_format == "boxed":
        return boxed(text, legacy=parser_version < 4)
    if answer_format in SOLUTION_FORMATS:
        return ANSWER_FORMATS[answer_format](text)
    return normalize_number(to_text(text))


def format_evidence(cells: Sequence[Any], parser_version: int) -> list[Any]:
    """Prepares the cells of an answer column for detecting their answer format.

    The `<think>` reasoning is removed from each cell. Empty cells and those with an `<answer>`
    element are left out, since they fit any format.
    """
    evidence = []
    for cell in cells:
        if parser_version > 3 and not is_filled(cell) and not isinstance(cell, list | dict):
            continue
        if not has_sections(cell, parser_version):
            evidence.append(cell)
        elif not is_tagged(cell):
            evidence.append(final_section(cell, legacy=parser_version < 4))
    return evidence


def has_work(value: Any, parser_version: int) -> bool:
    """Returns whether a cell has `<think>` reasoning, or text outside its `<answer>` element."""
    if not has_sections(value, parser_version):
        return False
    rest = re.sub("(?i)</?answer>", "", value)
    legacy = parser_version < 4
    if not legacy:
        rest = rest.replace("\r\n", "\n")
    return bool(rest.strip() != final_section(value, legacy).strip())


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
    return bool(_SINGLE_LIST.fullmatch(str(value))) and not began_before(0, 9)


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
    return bool(mark) and (not is_heading or began_before(0, 9))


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
    if _MIXED_LIST.fullmatch(text) and not began_before(0, 9):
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
            f"{column} has objects, such as {any_text(objects[0]):.100}, which cannot be compared"
            " with the answer of a response. Use the reward function that the data was made for, or"
            f" name one of their fields after a dot in data.answer_column: {sorted(objects[0])}."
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
            f"{column} has answers of several formats: {count} of the first {len(values)} are"
            f" {name!r}. Set data.answer_format; data.on_bad_row=skip leaves out the other rows."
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
