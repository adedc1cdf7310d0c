"""Converts one row of a table to a prompt."""

import json
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache, partial
from itertools import pairwise
from typing import Any

from rlzoo.data.answers import (
    ANY,
    ANY_OF,
    SOLUTION_FORMATS,
    accepted_answers,
    answer_parser,
    cell_format,
    has_sections,
    hashes,
)
from rlzoo.data.cell_text import is_filled, join_lines, parse_text, to_list, to_number, to_text
from rlzoo.data.chat_layouts import request_chat, standard_chat, standard_schema
from rlzoo.data.chats import (
    REQUEST,
    REQUEST_CHAT,
    Turns,
    first_role,
    has_image_parts,
    is_answer,
    is_chat,
    read_arguments,
    read_messages,
    read_objects,
    read_question,
)
from rlzoo.data.columns import RECORDED, Columns, Layout
from rlzoo.data.image_columns import is_embedded
from rlzoo.data.lazy import (
    SYSTEMS,
    default_id,
)
from rlzoo.data.messages import message_text
from rlzoo.data.options import CHOICE_FORMATS, correct_letter, row_options
from rlzoo.data.saved_rows import REPEAT
from rlzoo.data.tables import (
    InvalidRow,
    LongRow,
    RawRow,
    Row,
    column_names,
    has_column,
)
from rlzoo.types import ACCEPTED, TOLERANCE, Prompt, get_cell
from rlzoo.types.images import vision
from rlzoo.types.prompts import row_key, text_hash
from rlzoo.utils.input_limits import TEXT, find_excess

log = logging.getLogger(__name__)

# R, pandas and SQL write these strings for a missing value.
MISSING = ("NA", "N/A", "NaN", "nan", "NULL", r"\N", "None")
TEXT_FIELDS = ("question", "options", "system", "solution", "tools", "template_arguments", "id")
ANSWER_ROLE = re.compile(r"""["']role["']\s*:\s*["']assistant["']""")
# Matches <<2+2=4>>, but not the shifts in 1 << 3 >> 1.
CALCULATOR_NOTE = r"<<(?! [^<>=]* >> )(?:(?!<<).)*?>>"


@dataclass(frozen=True)
class RowReader:
    """Converts rows to prompts. Its methods raise an InvalidRow if a row cannot be converted.

    Args:
        layout: the columns to read from the table's rows.
        needs_solution: whether a row without a worked solution is invalid.
        needs_row: whether rows with the same question are different prompts if any other column
            differs.
        is_supervised: whether rows with the same question are different prompts if their solutions
            differ.
        needs_answer: whether a row without a reference answer is invalid, in data that has an
            answer column.
        image_folders: the folders against which relative image paths are resolved.
        fetch_images: whether images given as web addresses are downloaded.
        searches_answers: whether the size limits for text apply to answers. Answers that only
            reward functions read may be larger, such as the tests of a program.
        has_declared_lists: whether the user has set `any_of`; see `accepted_answers`.
    """

    layout: Layout
    needs_solution: bool = False
    needs_row: bool = False
    is_supervised: bool = False
    needs_answer: bool = True
    image_folders: tuple[str, ...] = ()
    fetch_images: bool = False
    searches_answers: bool = True
    has_declared_lists: bool = False

    def prompt(self, row: RawRow) -> Prompt:
        if not isinstance(row, dict):
            raise row or InvalidRow("is empty")
        columns = self.layout.columns_of(row)
        if not self.searches_answers and has_unexpected_answer(row, columns):
            columns = columns._replace(answer_format=ANY)
        check_texts(row, columns, self.searches_answers)
        row = with_standard_chat(row, columns)
        system = read_system(row, columns)
        row, stored, turns, question, media = self.split_row(row, columns, system)
        source = plain_cells(stored, keeps_floats=True)
        is_text = turns is None and (columns.is_prompt or system is not None)
        arguments = read_template_arguments(row, columns)
        row_hash = self.row_hash(row, system if is_text else None, arguments)
        source.pop(REPEAT, None)
        if columns.id is None:
            prompt_id = default_id(row_key(question, row_hash, media.get("media_hash", "")))
        else:
            prompt_id = convert_cell(row, columns.id, "id_column", to_text)
        answer = "" if self.is_supervised else read_answer(row, columns, self.needs_answer)
        solution, completion = self.solution(row, columns)
        if self.needs_solution and solution is None:
            raise InvalidRow(f"column {columns.solution!r} (data.solution_column) has no text")
        if is_text:
            first = [] if system is None else [{"role": "system", "content": system}]
            turns = (*first, {"role": "user", "content": question})
        value = get_cell(source, columns.answer or "") if columns.answer_format == ANY else None
        if answer and columns.answer_format == ANY_OF:
            read = partial(accepted_answers, is_declared=self.has_declared_lists)
            answers = convert_cell(row, columns.answer or "", "answer_column", read)
            answer = answers[0] if self.has_declared_lists else answer
            source |= {ACCEPTED: answers} if len(answers) > 1 else {}
        name = columns.tolerance
        if name is not None and is_filled(get_cell(row, name)):
            source[TOLERANCE] = convert_cell(row, name, "tolerance_column", read_tolerance)
        elif TOLERANCE in source and not is_filled(source[TOLERANCE]):
            source[TOLERANCE] = None
        return Prompt(
            prompt_id,
            question,
            answer,
            solution,
            source,
            turns=turns,
            is_text=is_text,
            row_hash=row_hash,
            ground_truth=to_number(value) if isinstance(value, dict | list) else None,
            completion=completion,
            template_arguments=arguments,
            **media,
        )

    def split_row(
        self, row: Row, columns: Columns, system: str | None
    ) -> tuple[Row, Row, Turns | None, str, dict[str, Any]]:
        """Splits a data row into its question, its images and its other cells.

        The result has the fields of `rlzoo.data.vision.rows.ImageRow`, even for a row without
        images.
        """
        read = partial(read_prompt_question, columns=columns, system=system)
        if not columns.image and not has_image_parts(get_cell(row, columns.chat)):
            return row, row, *read(row), {}
        return (
            *vision("rows").read_row(row, columns, read, self.image_folders, self.fetch_images),
        )

    def solution(self, row: Row, columns: Columns) -> tuple[str | None, Turns | None]:
        """Returns a row's worked solution as (text, chat messages).

        The messages are None if plain text can express the solution. The two values become
        `Prompt.solution` and `Prompt.completion`.
        """
        name = columns.solution
        if name is None or not has_messages(get_cell(row, name)):
            return read_solution(row, columns), None
        try:
            messages = convert_cell(row, name, "solution_column", read_completion)
        except InvalidRow:
            if self.needs_solution:
                raise
            return None, None
        text = message_text([*filter(is_answer, messages)][-1])
        return text, None if messages == ({"role": "assistant", "content": text},) else messages

    def row_hash(self, row: Row, system: str | None, arguments: Row) -> int:
        """Hashes the cells that distinguish rows with the same question, such as a system prompt.

        Returns 0 if there are no such cells.
        """
        if self.needs_row or REPEAT in row:
            return text_hash(json.dumps(plain_cells(row), default=str))
        if arguments:
            return text_hash(json.dumps([system, arguments], default=str, sort_keys=True))
        return 0 if system is None else text_hash(system)


def with_standard_chat(row: Row, columns: Columns) -> Row:
    """Converts a request to a chat, or a chat so that its last message is the whole solution."""
    name = columns.chat
    if name == REQUEST_CHAT and isinstance(request := row.get(REQUEST), dict):
        return row | {REQUEST: request | {"input": request_chat(request)}}
    if columns.solution == f"{name}.-1" and name in row:
        # Reading the question or the solution raises the error again, with the column's name.
        with suppress(InvalidRow):
            chat = to_list(row[name])
            if (converted := standard_chat(chat)) != chat:
                return row | {name: converted}
    return row


def has_unexpected_answer(row: Row, columns: Columns) -> bool:
    """Returns whether a row's answer is of a kind that its column's format cannot read."""
    if columns.options or columns.answer_format == ANY_OF:
        return False
    cell = get_cell(row, columns.answer or "")
    if columns.answer_format == "plain" and isinstance(cell, str) and "####" in cell:
        return not has_sections(cell)
    if columns.answer_format in SOLUTION_FORMATS and cell_format(cell) == "plain":
        return not has_sections(cell)
    return isinstance(cell, dict) or cell_format(cell) == ANY_OF


@lru_cache(256)
def text_columns(columns: Columns, with_answer: bool) -> list[str]:
    """Lists the text columns whose cells must stay within the size limits.

    Their cells are tokenized or searched.
    """
    fields = (*TEXT_FIELDS, "tolerance", "answer") if with_answer else TEXT_FIELDS
    return [name for field, name in columns.names() if field in fields]


def check_texts(row: Row, columns: Columns, with_answer: bool) -> None:
    """Raises a LongRow if a text cell exceeds the size limits, not counting embedded images."""
    for name in text_columns(columns, with_answer):
        cell = get_cell(row, name)
        if isinstance(cell, str):
            if len(cell) <= TEXT.values:
                continue
            with suppress(InvalidRow):
                cell = parse_text(cell, "chat") if is_chat(cell) else cell
        if excess := find_excess(cell, TEXT, len if isinstance(cell, str) else text_size):
            problem = InvalidRow if excess.is_nesting else LongRow
            raise problem(f"column {name!r} {excess.description}")


def text_size(value: str | bytes) -> int:
    return 0 if len(value) > TEXT.values and is_embedded(value) else len(value)


def plain_cells(row: Row, keeps_floats: bool = False) -> Row:
    """Copies a row, and converts its Decimals to int or float.

    The copy omits the column that `rlzoo curate` adds.
    """
    cells: Row = to_number(row, keeps_floats)
    cells.pop(RECORDED, None)
    return cells


def read_template_arguments(row: Row, columns: Columns) -> dict[str, Any]:
    """Returns the arguments, including tool schemas, that a row passes to the chat template."""
    arguments = {}
    if (name := columns.template_arguments) and is_filled(get_cell(row, name)):
        arguments = convert_cell(row, name, "template_arguments_column", read_arguments)
    if (name := columns.tools) and is_filled(get_cell(row, name)):
        if tools := convert_cell(row, name, "tools_column", partial(read_objects, name="tools")):
            arguments["tools"] = [*map(standard_schema, tools)]
    return arguments


def read_system(row: Row, columns: Columns) -> str | None:
    """Returns the system prompt of a row, or None if it has none."""
    if columns.system is None:
        return None
    cell = get_cell(row, columns.system)
    if not is_filled(cell) or str(cell) in MISSING:
        return None
    return convert_cell(row, columns.system, "system_column", to_text)


def read_prompt_question(
    row: Row, columns: Columns, system: str | None
) -> tuple[Turns | None, str]:
    """Returns the chat messages (None for plain text) and the text of a row's question.

    Args:
        system: the system prompt to insert into a chat that has no system message.
    """
    names = columns.question
    if not names:
        return None, ""
    turns = None
    text = ""
    *others, last = names
    # If a system prompt column is listed before a chat column, as in
    # data.question_column=[system,conversations], its text becomes the chat's system message.
    if len(others) == 1 and others[0].lower() in SYSTEMS and isinstance(get_cell(row, last), list):
        system = get_cell(row, others.pop())
    if not others:
        if columns.solution == f"{last}.-1" and is_answer(get_cell(row, f"{last}.-1")):
            # The last message is the solution, so the question is the messages before it.
            last += ".:-1"
        convert = partial(read_question, system=system)
        turns, text = convert_cell(row, last, "question_column", convert)
        if columns.is_raw and turns is None and isinstance(cell := get_cell(row, last), str):
            text = cell
    else:
        parts = {name: get_cell(row, name) for name in names if columns.is_part(name)}
        empty = {n for n, cell in parts.items() if not is_filled(cell) or str(cell) in MISSING}
        filled = [name for name in names if name not in empty]
        for before, name in pairwise(["", *filled]):
            has_lines = any(isinstance(get_cell(row, n), list) for n in (before, name))
            has_lines |= name.lower() == "starter_code"
            if text:
                text += "\n" if has_lines else " "
            text += convert_cell(row, name, "question_column", join_lines)
    is_complete = columns.is_prompt or columns.is_raw
    if columns.options and turns is None and not is_complete:
        text += f"\n\n{row_options(row, columns.options, columns.answer_format).render()}"
    return turns, text


def read_answer(row: Row, columns: Columns, is_required: bool) -> str:
    name = columns.answer
    answer_format = columns.answer_format
    if name is None:
        return ""
    cell = get_cell(row, name)
    is_object = answer_format == ANY and isinstance(cell, list | dict)
    if not is_required and not is_filled(cell) and not is_object:
        return ""
    if answer_format not in CHOICE_FORMATS:
        parser = answer_parser(answer_format)
        return convert_cell(row, name, "answer_column", parser)
    letter = correct_letter(row, columns.options, name, answer_format)
    if letter is None:
        raise InvalidRow(f"column {name!r} (data.answer_column) is null")
    return letter


def has_messages(cell: Any) -> bool:
    """Returns whether a solution cell holds one or more chat messages, possibly as a string."""
    if isinstance(cell, str):
        return is_chat(cell) and (bool(ANSWER_ROLE.search(cell)) or first_role(cell) == "assistant")
    return isinstance(cell[0] if isinstance(cell, list) and cell else cell, dict)


def read_completion(cell: Any) -> Turns:
    """Reads a solution cell as chat messages, which must begin with an assistant message."""
    if isinstance(cell, str):
        cell = parse_text(cell, "chat")
    messages = read_messages(cell if isinstance(cell, list) else [cell])
    if not is_answer(messages[0]):
        raise InvalidRow(
            f"has a message from {messages[0]['role']} where the assistant's text was expected"
        )
    for answer in filter(is_answer, messages):
        if not message_text(answer):
            raise InvalidRow("has no text and no tool_calls")
        # Called only for validation: it raises for text that no tokenizer can read.
        to_text(message_text(answer))
    return messages


def read_solution(row: Row, columns: Columns) -> str | None:
    """Returns a row's worked solution as text, or None if it has none."""
    value = None if columns.solution is None else get_cell(row, columns.solution)
    if isinstance(value, list) and value:
        # A list holds alternative solutions; use the first.
        value = value[0]
    try:
        text = to_text(value)
        has_mark = columns.solution == columns.answer and columns.answer_format == "hashes"
        if has_mark and ends_with_answer(text):
            # For GSM8K, remove the calculator notes and put the answer in a box, as the prompts
            # request.
            text = re.sub(CALCULATOR_NOTE, "", text.rpartition("####")[0]).strip()
            return f"{text}\n\\boxed{{{hashes(value)}}}"
    except InvalidRow:
        return None
    return value if columns.is_raw and isinstance(value, str) else text


def ends_with_answer(text: str) -> bool:
    """Returns whether a text ends with the line of its last ####, or restates the answer below."""
    _, mark, rest = text.rpartition("####")
    below = rest.strip().partition("\n")[2] if mark else ""
    return not below or cell_format(below) != "plain"


def convert_cell[T](row: Row, name: str, key: str, convert: Callable[[Any], T]) -> T:
    """Applies `convert` to the cell in column `name`. Errors name the setting `data.{key}`."""
    value = get_cell(row, name)
    if value is None and not has_column(row, name):
        raise InvalidRow(
            f"has no column {name!r} (data.{key}). Columns: {sorted(column_names([row]))}. If the "
            "file combines several datasets, list their files in data.path instead"
        )
    if isinstance(value, InvalidRow):
        raise value
    if value is None:
        raise InvalidRow(f"column {name!r} (data.{key}) is null")
    try:
        return convert(value)
    except InvalidRow as problem:
        raise InvalidRow(f"column {name!r} (data.{key}) {problem}") from None


def read_tolerance(value: Any) -> str:
    text = to_text(value)
    with suppress(ValueError, ZeroDivisionError):
        if Fraction(text) >= 0:
            return text
    raise InvalidRow(f"is {value!r}, not a non-negative number")


def parse_answer_cell(value: Any, answer_format: str) -> str:
    """Parses an answer that is a text or a number, and raises a TypeError for any other."""
    if isinstance(value, Decimal):
        # The cache would confuse 2.5 and 2.50, which are equal.
        return answer_parser(answer_format)(value)
    if not isinstance(value, (str, bytes, int, float)):
        raise TypeError("The answer needs the full row reader.")
    return parse_repeated_answer(value, answer_format)


@lru_cache(2**16, typed=True)
def parse_repeated_answer(value: str | bytes | float, answer_format: str) -> str:
    """Parses an answer once for all rows that have it."""
    return answer_parser(answer_format)(value)
