"""Reads a table of what a model did on each question. README.md describes its columns."""

import json
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np

from rlzoo.data.tables import InvalidRow, Row, open_table
from rlzoo.errors import UserError

COLUMNS = ("question", "correct", "responses", "lengths", "task")


@dataclass(frozen=True)
class Record:
    """The results of one question.

    Attributes:
        num_correct: of each recorded pass. A model that was not trained has a single one.
        num_responses: of each pass.
        lengths: of some of its responses, in tokens; empty if none were recorded.
        task: a name that similar questions share; may be empty.
    """

    question: str
    num_correct: tuple[int, ...]
    num_responses: int
    lengths: tuple[int, ...] = ()
    task: str = ""


def read_records(path: str) -> list[Record]:
    """Reads a file in any format of rlzoo's data files.

    Raises:
        UserError: the file has no rows, or a row does not have the layout.
    """
    table = open_table(path, skip_totals=True)
    records = list[Record]()
    for index, row in enumerate(table.rows(slice(None))):
        if row is None:
            continue
        try:
            if isinstance(row, InvalidRow):
                raise row
            records.append(parse_record(row))
            check_same_layout(records[0], records[-1])
        except InvalidRow as error:
            raise UserError(f"{table.location(index)}: {error}.") from None
    if not records:
        raise UserError(f"{path} has no rows. It needs one for each question.")
    return records


def parse_record(row: Row) -> Record:
    cells = known_cells(row)
    for name in ("question", "correct"):
        if name not in cells:
            raise InvalidRow(
                f"`{name}` is missing or empty. The row has the columns {', '.join(row)}; the"
                f" layout has {', '.join(COLUMNS)}"
            )
    num_correct, num_responses = parse_counts(cells)
    lengths = whole_numbers(cells, "lengths", least=0) if "lengths" in cells else ()
    lengths = tuple(max(length, 1) for length in lengths)  # An empty response costs its end token.
    task = str(cells.get("task", "")).strip()
    return Record(str(cells["question"]), num_correct, num_responses, lengths, task)


def known_cells(row: Row) -> Row:
    """Returns the cells that are not empty, by the names in `COLUMNS`."""
    cells = {name.strip().lower(): cell for name, cell in row.items()}
    return {name: cells[name] for name in COLUMNS if not is_empty(cells.get(name))}


def is_empty(cell: Any) -> bool:
    return cell is None or cell == [] or (isinstance(cell, str) and not cell.strip())


def parse_counts(cells: Row) -> tuple[tuple[int, ...], int]:
    """Returns the correct responses of each pass, and the responses of a pass."""
    correct = whole_numbers(cells, "correct", least=0)
    if "responses" not in cells:
        if len(correct) < 2 or max(correct) > 1:
            raise InvalidRow(
                f"`correct` is {cell_text(cells['correct'])}. Add the column `responses`, or list"
                " true or false for each of at least 2 responses"
            )
        return (sum(correct),), len(correct)
    if any(isinstance(value, bool) for value in as_list(cells["correct"])):
        raise InvalidRow(
            "`correct` has true or false, and `responses` is given. Count the correct responses, or"
            " remove the column `responses`"
        )
    num_responses, *others = whole_numbers(cells, "responses", least=2)
    if others:
        raise InvalidRow("`responses` is a list. Give one number, which holds for every pass")
    if max(correct) > num_responses:
        raise InvalidRow(
            f"`correct` is {max(correct)}, but `responses` only {num_responses}. Count the correct"
            " responses, not a percentage"
        )
    return correct, num_responses


def whole_numbers(cells: Row, name: str, least: int) -> tuple[int, ...]:
    """Returns the number in a cell, or those of its list."""
    values = as_list(cells[name])
    if not values or not all(is_whole(value) and value >= least for value in values):
        raise InvalidRow(
            f"`{name}` is {cell_text(cells[name])}. It needs whole numbers of at least {least},"
            " written as 4 or [4, 2]"
        )
    return tuple(map(int, values))


def as_list(cell: Any) -> list[Any]:
    value = parse_text(cell)
    return [*map(parse_text, value)] if isinstance(value, list) else [value]


def parse_text(cell: Any) -> Any:
    """Returns the number, truth value or list that a text spells, and any other cell as it is."""
    if not isinstance(cell, str):
        return cell
    try:
        return json.loads(cell.strip().lower())
    except ValueError:
        return cell


def cell_text(cell: Any) -> str:
    text = f"[{', '.join(map(str, cell))}]" if isinstance(cell, list) else str(cell)
    return text[:60]


def is_whole(value: Any) -> bool:
    return isinstance(value, int | float | Decimal | np.floating) and float(value).is_integer()


def check_same_layout(first: Record, record: Record) -> None:
    """Raises InvalidRow if only one of two records has lengths, a task or several passes."""
    differs = {
        "`lengths`": bool(first.lengths) != bool(record.lengths),
        "a `task`": bool(first.task) != bool(record.task),
        "counts of several passes": (len(first.num_correct) > 1) != (len(record.num_correct) > 1),
    }
    for name, is_different in differs.items():
        if is_different:
            raise InvalidRow(f"some rows have {name} and others do not. Give all rows one layout")
