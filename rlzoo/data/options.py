"""Multiple-choice data: finds the option columns, and the option that an answer refers to."""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, NamedTuple

import xxhash

from rlzoo.data.answers import final_answer, is_single_list
from rlzoo.data.cell_text import (
    filled_columns,
    is_filled,
    normalize_number,
    parse_text,
    to_list,
    to_text,
)
from rlzoo.data.formats import ANSWERS, CHOICE_ANSWERS
from rlzoo.data.tables import InvalidRow, Row, column_names
from rlzoo.errors import UserError
from rlzoo.types import get_cell

LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
# The ways in which multiple-choice data can identify the correct option. With `mark`, the correct
# option has a flag. With `first_option`, the correct option always comes first. `mark` and
# `first_option` can be detected but not configured.
CHOICE_FORMATS = ("letter", "index", "index_from_1", "option", "mark", "first_option")
# The usual names of a column that lists all multiple-choice options. A column named `choices` or
# `options` may also hold them in one string, such as "A) 1 B) 2".
OPTION_LISTS = (
    "choices",
    "options",
    "choice",
    "option",
    "answer_choices",
    "candidates",
    "endings",
    "question.choices",
    "answers",
)
# Patterns of column names for data that has one column per option, such as `option_a`.
OPTION_COLUMNS = [
    re.compile(pattern, re.IGNORECASE)
    for pattern in (r"(?:option|choice|answer)[ _]?([a-j0-9])", r"op([a-d])", r"([a-j])")
]
# Matches the name of a column of wrong options. With a plural name, the column holds a list.
WRONG_OPTION = re.compile(
    r"(?:incorrect|wrong)[ _](?:answer|option)(?:s|[ _]?[1-9])|distractor(?:s|[ _]?[1-9])",
    re.IGNORECASE,
)
# Two patterns for options that are stored as dicts: one matches the key of the option's text, the
# other the key of its label.
OBJECT_KEYS = (r"\w*text|choices?|answers?|content", r"label|letter|key|\w*id")
# Test splits with hidden labels have one of these values as the answer.
NO_LABEL = ("-1", "-1.0")
# An answer format is accepted if it fits at least this fraction of the sampled rows.
MIN_MATCHES = 0.9

_MARK = re.compile(r"(?:is)?_?(?:correct|right)|labels?", re.IGNORECASE)
# Columns with these names may hold multiple-choice options, or alternative spellings of the correct
# answer.
_ANSWERS = re.compile(r"answers|answer[ _]?[a-j0-9]", re.IGNORECASE)
_LABEL = re.compile(r"(?:^|(?<=[\s,;]))\(?([A-J])\s?[).:]\s*", re.IGNORECASE)
# In a list of more than ten options, the labels go on after J.
_LONG_LABEL = re.compile(_LABEL.pattern.replace("A-J", "A-Z"), re.IGNORECASE)
_RATIO = re.compile("[a-z](?::[a-z])+")
# Matches the start of a list or dict that is written as text.
_SERIALIZED = re.compile(r"""\s*[\[{]\s*(?:\[\s*)?["'{]""")
# Matches LaTeX's \text{...} or \textbf{...} around an answer letter.
_TEXT_COMMAND = re.compile(r"\A\\text(?:bf)?\{(.*)\}\Z")
# Matches the word before the label in an answer such as "option2".
_NAMED = re.compile(r"(?:OPTION|CHOICE|ANSWER)[ _]?(?=\w$)")


class Options(NamedTuple):
    """The multiple-choice options of a row.

    An empty option is kept as "", so that the others keep their letter and index.
    """

    # The option labels given in the data, or A, B, C, ... if it gives none.
    labels: list[str]
    texts: list[str]

    @property
    def letters(self) -> Sequence[str]:
        """The letters that label the options in the prompt.

        These are the data's labels if they are letters, so that worked solutions and reward
        functions refer to the same options.
        """
        labels = [label for label, text in zip(self.labels, self.texts, strict=True) if text]
        return self.labels if len({*labels} & {*LETTERS}) == len(labels) else LETTERS

    def render(self) -> str:
        options = zip(self.letters, self.texts, strict=False)
        return "\n".join(f"{letter}. {text}" for letter, text in options if text)

    def position(self, answer: str, answer_format: str) -> int:
        """Returns the index of the option that an answer refers to."""
        position = -1
        if answer_format.startswith("index"):
            # pandas writes an integer as 2.0 if its column has empty cells.
            answer = answer.removesuffix(".0")
        label = _NAMED.sub("", answer.strip("(). ").upper())
        if answer_format == "option":
            # The answer may have a label in front, as in "B) Rome".
            mark = label_pattern(self.texts).match(answer)
            names = (answer, answer[mark.end() :] if mark else answer)
            matches = [i for i, text in enumerate(self.texts) if text in names]
            position = matches[0] if len(matches) == 1 else -1
        elif answer_format == "letter":
            # The data may label its options differently from the prompt. Look up the answer
            # in the data's labels first, and otherwise in the prompt's letters.
            labels = self.labels if label in self.labels else [*self.letters]
            position = labels.index(label) if label in labels else -1
        elif answer_format.startswith("index") and re.fullmatch("[0-9]{1,2}", answer):
            position = int(answer) - 1 if answer_format == "index_from_1" else int(answer)
        if 0 <= position < len(self.texts) and self.texts[position]:
            return position
        count = sum(map(bool, self.texts))
        raise InvalidRow(f"{answer!r} is not the {answer_format} of any of the {count} options")


def label_pattern(texts: Sequence[str]) -> re.Pattern[str]:
    return _LONG_LABEL if len(texts) > 10 else _LABEL


def has_options(cell: Any) -> bool:
    """Returns whether a cell of an option column is filled. In a CSV file, [] is an empty list."""
    return is_filled(cell) and cell != "[]"


def row_options(row: Row, names: Sequence[str], answer_format: str = "") -> Options:
    """Reads a row's options, from one column that lists them all or from one column per option.

    If the data always puts the correct option first, the options are reordered by a hash of their
    text.
    """
    if len(names) > 1:
        texts = option_texts(x for name in names for x in options_in_column(row, name))
        # If the names differ only in their last character, that is the label, such as A for
        # `option_a`. Answers may use these labels.
        has_labels = len({name[:-1].lower() for name in names}) == 1 and len(names) == len(texts)
        labels = [name[-1].upper() for name in names] if has_labels else [*LETTERS[: len(texts)]]
        options = Options(labels, texts)
    else:
        options = parse_options(get_cell(row, names[0]))
    if answer_format == "first_option":
        texts = [*filter(None, options.texts)]
        texts.sort(key=lambda text: xxhash.xxh3_64_intdigest(text.encode()))
        options = Options(list(LETTERS[: len(texts)]), texts)
    if len([*filter(None, options.texts)]) < 2:
        raise InvalidRow(f"column {names[0]!r} (data.options_column) has fewer than two options")
    if len(options.texts) > len(LETTERS):
        raise InvalidRow(f"column {names[0]!r} (data.options_column) has more than 26 options")
    return options


def options_in_column(row: Row, name: str) -> list[Any]:
    """Returns the options in one of several columns. A CSV file holds a list of them as text."""
    cell = get_cell(row, name)
    is_plural = WRONG_OPTION.fullmatch(name) and name.lower().endswith("s")
    if is_plural:
        with suppress(InvalidRow):
            return to_list(cell)
    return cell if type(cell) is list else [cell]


def option_texts(cells: Iterable[Any]) -> list[str]:
    return [to_text(cell) if is_filled(cell) else "" for cell in cells]


def parse_options(cell: Any) -> Options:
    """Parses the options in a cell: a list or dict (possibly as JSON), or text like `A) 1 B) 2`."""
    if isinstance(cell, str):
        is_serialized = _SERIALIZED.match(cell)
        marks = [] if is_serialized else list(_LABEL.finditer(cell))
        if len(marks) > 1 and "".join(mark[1] for mark in marks).upper() == LETTERS[: len(marks)]:
            ends = [mark.start() for mark in marks[1:]] + [len(cell)]
            spans = zip(marks, ends, strict=True)
            return parse_options([cell[mark.end() : end].strip(" ,;\n") for mark, end in spans])
        cell = parse_text(cell, "list of options")
    cell = labelled_options(cell) or cell
    if fields := option_fields(cell):
        texts, labels = map(option_texts, texts_and_labels(fields))
    elif isinstance(cell, dict):
        # The dict maps labels to texts, as in {A: ..., B: ...}. Parquet fills absent options with
        # null.
        texts = option_texts(cell.values())
        labels = list(cell)
    elif not isinstance(cell, list):
        raise InvalidRow(f"has options that are a {type(cell).__name__}, not a list")
    else:
        texts = option_texts(cell)
        labels = []
        matches = [*map(label_pattern(texts).match, texts)]
        letters = [mark[1].upper() for mark in matches if mark]
        has_all = len(letters) == len([*filter(None, texts)]) and letters == sorted({*letters})
        # Options such as (a) or the ratio a:b refer to parts of the question, so they are texts.
        are_texts = any(all(map(x.fullmatch, texts)) for x in (label_pattern(texts), _RATIO))
        if are_texts:
            has_all = False
        # Treat the options' leading letters as labels only if they run A, B, C, ... with at most
        # one letter missing. Otherwise they are initials, as in B. Franklin, C. Darwin, J. Adams.
        if has_all and max(letters, default="A") in LETTERS[: len(letters) + 1]:
            pairs = zip(texts, matches, strict=True)
            labels = [mark[1] if mark else "" for mark in matches]
            texts = [text[mark.end() :] if mark else "" for text, mark in pairs]
    if len(labels) != len(texts) or not any(labels):
        labels = list(LETTERS[: len(texts)])
    return Options([label.strip("(). ").upper() for label in labels], texts)


def labelled_options(cell: Any) -> dict[str, Any]:
    """Converts options that are pairs, as {A: pear} or [A, pear], to one dict; others give {}."""
    options = {}
    for option in cell if isinstance(cell, list) else ():
        # Parquet gives each dict the keys of all others, with null.
        if isinstance(option, dict):
            option = [x for item in option.items() if item[1] is not None for x in item]
        match option:
            # A pair that begins with a number may be a point.
            case [str(label), text] if is_label(label):
                options[label] = text
            case []:
                continue
            case _:
                return {}
    return options


def texts_and_labels(fields: dict[str, list[Any]]) -> tuple[list[Any], list[Any]]:
    """Chooses among the fields of options by their names, or else by their values."""
    names = sorted(fields, key=lambda name: not name.endswith("text"))
    texts, labels = (
        next((fields[name] for name in names if re.fullmatch(key, name)), []) for key in OBJECT_KEYS
    )
    if texts:
        return texts, labels
    columns = [x for name, x in fields.items() if x is not labels and not _MARK.fullmatch(name)]
    if not labels and len(columns) > 1:
        labels = next((column for column in columns if all(map(is_label, column))), [])
    others = [column for column in columns if column is not labels]
    return others[0] if len(others) == 1 else [], labels


def is_label(value: Any) -> bool:
    return re.fullmatch(r"\(?(?:[A-Za-z]|\d\d?)[).]?", str(value)) is not None


def option_fields(cell: Any) -> dict[str, list[Any]]:
    """Returns structured options as a dict of lists, such as {label: [...], text: [...]}.

    The cell may have that form already, or be a list of dicts such as {label, text}.
    """
    if isinstance(cell, list) and cell and all(isinstance(option, dict) for option in cell):
        return {name: [option.get(name) for option in cell] for name in column_names(cell)}
    fields = cell.items() if isinstance(cell, dict) else ()
    return {name: value for name, value in fields if isinstance(value, list)}


def read_marks(cell: Any) -> list[bool]:
    """Returns for each option whether the data flags it as correct; [] if there are no flags."""
    for name, column in option_fields(cell).items():
        # The labels [0, 1] may just number two options, so they are not read as flags for the
        # correct option.
        has_labels = name.lower().startswith("label")
        is_number = has_labels and [*map(str, column)] == ["0", "1"]
        if _MARK.fullmatch(name) and not is_number and all(x in (None, 0, 1) for x in column):
            return [*map(bool, column)]
    return []


def correct_letter(row: Row, names: Sequence[str], answer: str, answer_format: str) -> str | None:
    """Returns the letter of a row's correct option, or None if the row has no answer."""
    value = get_cell(row, answer)
    if not is_filled(value):
        return None
    options = row_options(row, names, answer_format)
    if answer_format in ("mark", "first_option"):
        if marks := read_marks(value) or read_marks({"correct": value}):
            texts = row_options(row, names).texts
            if sum(marks) != 1 or len(marks) != len(texts):
                raise InvalidRow(f"column {answer!r} marks {sum(marks)} of {len(texts)} options")
            value = texts[marks.index(True)]
        answer_format = "option"
    text = to_text(value[0] if isinstance(value, list) and len(value) == 1 else value)
    if isinstance(value, bool):
        text = next((option for option in options.texts if option.lower() == text), text)
    with suppress(InvalidRow):
        return options.letters[options.position(text, answer_format)]
    if is_single_list(text):
        text = to_text(to_list(text)[0])
    text = normalize_number(final_answer(text))
    text = _TEXT_COMMAND.sub(r"\1", text)
    return options.letters[options.position(text, answer_format)]


# Functions that detect the option columns and how answers refer to options


def detect_options(rows: Sequence[Row]) -> tuple[str, ...]:
    """Detects the columns that hold multiple-choice options; () if there are none."""
    names = column_names(rows)
    filled = [name for name in names if any(is_filled(get_cell(row, name)) for row in rows)]
    key = next(iter(filled_columns(CHOICE_ANSWERS, rows)), "")
    lists = [name for name in filled if _ANSWERS.fullmatch(name)]
    pairs = ((str(get_cell(row, key)), [get_cell(row, name) for name in lists]) for row in rows)
    # Columns such as `answers` or `answer_1` hold either multiple-choice options or other spellings
    # of the answer. They count as options if the answer column has a name such as `label` or
    # `answerkey`. They also count as options if every row's answer is a single letter or digit that
    # is not one of the row's values in these columns.
    if not key or key.lower() in ANSWERS:
        if not all(re.fullmatch("[A-J0-9]", x) and repr(x) not in repr(y) for x, y in pairs):
            filled = [name for name in filled if name not in lists]
    for name in filled:
        cells = [cell for row in rows if has_options(cell := get_cell(row, name))]
        others = [x for x in cells if not isinstance(x, list | dict)]
        is_list = not others
        if name not in lists:
            is_list = all(isinstance(cell, str) and _SERIALIZED.match(cell) for cell in others)
        if cells and name.lower() in OPTION_LISTS[: None if is_list else 2]:
            return (name,)
    for pattern in OPTION_COLUMNS:
        group = {name[-1].lower(): name for name in names if pattern.fullmatch(name)}
        used = [character for character, name in group.items() if name in filled]
        if len(used) > 1 and (first := min(group)) in "a01":
            # Include empty and missing columns in the range, so that later options keep their
            # letters.
            characters = map(chr, range(ord(first), ord(max(used)) + 1))
            stem = group[first][:-1]
            columns = [group.get(x, f"{stem}{x}") for x in characters]
            if max(used) in "9j":
                letters = LETTERS if columns[-1].endswith("J") else LETTERS.lower()
                endings = letters[10:] if first == "a" else range(10, 100)
                columns += takewhile(filled.__contains__, (f"{stem}{x}" for x in endings))
            return tuple(columns)
    if wrong := sorted(name for name in filled if WRONG_OPTION.fullmatch(name)):
        return tuple(wrong)
    return () if key else detect_marked_options(rows)


def detect_marked_options(rows: Sequence[Row]) -> tuple[str, ...]:
    """Detects a column of options in which the correct one is flagged; () if there is none."""
    for name in column_names(rows):
        marked = [row for row in rows if any(read_marks(get_cell(row, name)))]
        if marked and count_matches(marked, (name,), name, "mark") >= MIN_MATCHES * len(marked):
            return (name,)
    return ()


def count_matches(rows: Sequence[Row], names: Sequence[str], answer: str, format_: str) -> int:
    """Counts the rows whose answer identifies an option under the answer format `format_`."""
    count = 0
    for row in rows:
        with suppress(InvalidRow):
            if correct_letter(row, names, answer, format_) is not None:
                count += 1
    return count


def is_first_marked(cells: Sequence[Any]) -> bool:
    """Returns whether the first option is always the correct one, in options without letters.

    Args:
        cells: for each row, the options with their flags, or just the list of flags.
    """
    has_letters = all("'A'" in str(cell) for cell in cells)
    marks = (read_marks(cell) or read_marks({"correct": cell}) for cell in cells)
    return not has_letters and all(flags[0] for flags in marks if flags)


def detect_choice_format(
    options: tuple[str, ...], answer: str, rows: Sequence[Row], table: str, are_named: bool
) -> str | None:
    """Detects how answers identify an option, such as by letter or by index.

    Returns None if the columns do not hold multiple-choice options. Detected columns named a, b and
    so on count as options only if the answers are letters.

    Args:
        are_named: whether `data.options_column` names the columns, so that they must hold options.
    """
    values = [cell for row in rows if is_filled(cell := get_cell(row, answer))]
    is_text = any(isinstance(value, str) for value in values)
    formats = ("letter", "option", "index", "index_from_1") if is_text else CHOICE_FORMATS
    matches = {name: count_matches(rows, options, answer, name) for name in formats}
    best = max(formats, key=matches.__getitem__)
    is_letters = not are_named and len(options) > 1 and all(len(name) == 1 for name in options)
    if best == "mark" and is_first_marked(values):
        best = "first_option"
    if matches[best] >= MIN_MATCHES * len(values) and not (is_letters and best != "letter"):
        return best
    if values and all(str(value).strip() in NO_LABEL for value in values):
        raise UserError(
            f"{table}: column {answer!r} is -1 in all rows checked, which usually means an "
            "unlabeled multiple-choice split. Use a split with labels, or set "
            f"data.answer_column=null and data.options_column=[{','.join(options)}] for a reward "
            "that needs no answers. If -1 is the answer, set data.options_column=null."
        )
    if (len(options) > 1 and not are_named) or all(isinstance(value, dict) for value in values):
        are_options = not is_letters or 2 * matches["letter"] > len(values)
        if len(options) > 1 and are_options:
            refuse_guess(
                f"{table}: columns {', '.join(options)} look like multiple-choice options, but"
                f" only {matches[best]} of {len(values)} answers in column {answer!r} match one."
                f" To put them in the prompts, set data.answer_format={best} and fix the other"
                " rows, or skip them with data.on_bad_row=skip. To leave the options out, set"
                " data.options_column=null."
            )
        return None
    example = str(values[0])[:80] if values else None
    raise UserError(
        f"{table}: column {options[0]!r} has options, but column {answer!r} matches none of them "
        f"(first answer: {example!r}). Set data.answer_column, or data.options_column=null to "
        "omit the options."
    )


def refuse_guess(message: str) -> None:
    """Raises a UserError for ambiguous data, unless a resumed run has already trained on it."""
    # Imported lazily, since it loads PyTorch.
    from rlzoo.models.resumed_run import is_resuming

    if not is_resuming.get():
        raise UserError(message)
