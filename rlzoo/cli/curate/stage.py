"""The interface of a curation stage, and the rows that stages read and write."""

import difflib
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from numbers import Real
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import pyarrow
from datasets import Dataset

from rlzoo.data.columns import Columns
from rlzoo.data.lazy import hash_prompts
from rlzoo.data.prompts import FilePrompts, PromptSource
from rlzoo.data.rows import RowReader
from rlzoo.data.tables import InvalidRow, LongRow, Row, Table, shorten
from rlzoo.errors import UserError, atomic_write
from rlzoo.logs.progress import ProgressBars
from rlzoo.types import Prompt

BATCH = 4096  # rows in memory at a time
STAGE_ONLY = ("turns", "row_hash", "fault")  # columns that the result does not get
TEXTS = ("prompt_id", "question", "answer", "solution", *STAGE_ONLY)  # columns of every source
SOURCE_ROW = "source_row"
MAX_CELL_CHARS = 200  # of the source's other columns; stages get none with longer texts


class Sifted(NamedTuple):
    """The result of a stage for R rows."""

    why: Sequence[str | None]  # [R] why a row is removed; None keeps it
    columns: Mapping[str, Sequence[Any]] = {}  # [R] each: new columns by name


class Stage(Protocol):
    """Any callable with this signature: a function (`_partial_: true` in its YAML), or an object
    with `__call__`."""

    def __call__(self, rows: Dataset, /) -> Sifted | Sequence[str | None]:
        """Decide on R rows, R > 0.

        Args:
            rows: `prompt_id`, `question`, `answer` (the reference answer as plain text), `solution`
                (text or None), and the other columns of the source and of earlier stages.

        Returns:
            [R] why each row is removed, or None to keep it. The report counts reasons by the text
            before the first colon. `Sifted` adds columns.
        """


def cells(rows: Dataset, name: str, task: str = "") -> Iterator[Any]:
    """The cells of a column in order, read in batches.

    Args:
        task: label of a progress bar; empty: no bar.

    Raises:
        UserError: there is no such column.
    """
    if name not in rows.column_names:
        similar = difflib.get_close_matches(name, rows.column_names, n=1)
        raise UserError(
            f"The rows have no column {name!r}. Columns: {', '.join(rows.column_names)}."
            + "".join(f" Did you mean {column!r}?" for column in similar)
        )
    with ProgressBars(enabled=bool(task)).phase(task, len(rows), "rows") as advance:
        for batch in rows.select_columns([name]).with_format("arrow").iter(BATCH):
            yield from batch[name].to_pylist()
            advance(len(batch))


def short(text: str, max_chars: int = 80) -> str:
    """A text on one line, shortened."""
    line = " ".join(text.split())
    return line if len(line) <= max_chars else f"{line[: max_chars - 3]}..."


def load_rows(source: PromptSource, path: Path) -> Dataset:
    """The training rows of a source, memory-mapped from a file that is written once.

    Returns:
        Columns: TEXTS, where `turns` is a chat as JSON, `row_hash` is that of the prompt, and
        `fault` says why a row is no valid prompt; `source_row`, the row's index in the source; and
        the source's other columns if they hold only short texts, numbers and booleans. A column of
        mixed types becomes text.

    Raises:
        UserError: the source cannot be read, or the file holds the rows of another one.
    """
    if isinstance(source, FilePrompts):
        table, reader = source.open_split("train")
        stamp: object = [table.stamp, [*map(column_settings, reader.layout.variants)]]
        rows = read_table(table, reader)
        by_row = reader.needs_row
    else:
        prompts = source.load("train")
        stamp = hash_prompts(prompts)
        rows = map(to_row, prompts)
        by_row = False
    description = {b"source": json.dumps(stamp).encode(), b"by_row": json.dumps(by_row).encode()}
    if not path.exists():
        texts = []
        others = list[Row]()
        schema = pyarrow.schema([(name, pyarrow.string()) for name in TEXTS])
        while chunk := list(islice(rows, BATCH)):
            texts.append(pyarrow.RecordBatch.from_pylist(chunk, schema))
            others += [{k: short_cell(row[k]) for k in row.keys() - {*TEXTS}} for row in chunk]
        if not texts:
            raise UserError("The data has no training rows to curate. Check data.path.")
        columns = pyarrow.Table.from_batches(texts, schema)
        columns = columns.append_column(SOURCE_ROW, pyarrow.array(range(len(others))))
        for name in sorted({name for row in others for name in row} - {SOURCE_ROW}):
            values = [row.get(name) for row in others]
            if ... not in values:
                columns = columns.append_column(name, typed(values))
        columns = columns.replace_schema_metadata(description)
        with atomic_write(path) as partial:
            with pyarrow.ipc.new_stream(str(partial), columns.schema) as sink:
                sink.write_table(columns, BATCH)
    check_same_source(path, description)
    return Dataset.from_file(str(path))


def column_settings(columns: Columns) -> list[Any]:
    """The fields without `parser_version`, so that a curation of an earlier version continues."""
    return [value for name, value in columns._asdict().items() if name != "parser_version"]


def check_same_source(path: Path, description: dict[bytes, bytes]) -> None:
    """Raises a UserError if a file of `load_rows` was written for another description.

    Args:
        description: `source` identifies the data and its columns. `by_row`, which files of earlier
            versions lack, says whether `row_hash` depends on all columns.
    """
    with pyarrow.memory_map(str(path)) as file:
        stored = description | pyarrow.ipc.open_stream(file).schema.metadata
    if without_last_nulls(stored[b"source"]) != without_last_nulls(description[b"source"]):
        raise UserError(
            f"run_dir={path.parent} contains other data, or the data file has changed. Set another"
            " run_dir."
        )
    if stored[b"by_row"] != description[b"by_row"]:
        raise UserError(
            f"run_dir={path.parent} was curated with another data.environment, which decides"
            " whether rows with the same question are duplicates. Set another run_dir."
        )


def without_last_nulls(description: bytes) -> bytes:
    """So that fields which a later version adds to `Columns` count only if they are set."""
    return re.sub(rb"(, null)+]", b"]", description)


def read_table(table: Table, reader: RowReader) -> Iterator[Row]:
    """TEXTS and the other columns of each row."""
    used = {  # columns that TEXTS contain; options are part of the question
        name.partition(".")[0]
        for columns in reader.layout.variants
        for field, name in columns.names()
        if field in ("question", "options", "answer", "solution")
    }
    for start in range(0, len(table), BATCH):
        for row in table.rows(slice(start, start + BATCH)):
            try:
                if row is not None:  # an empty line
                    yield to_row(reader.prompt(row), used)
            except InvalidRow as problem:
                is_long = isinstance(problem, LongRow)
                yield {"question": str(shorten(row) if is_long else row), "fault": str(problem)}


def to_row(prompt: Prompt, used: Collection[str] = ()) -> Row:
    """TEXTS and the other columns of a prompt's source."""
    if prompt.images is not None:
        raise UserError(
            f"Prompt {prompt.id!r} has images, which rlzoo curate does not support: it compares"
            " rows by their text. To curate them so, set data.image_column=null."
        )
    others = {name: cell for name, cell in prompt.row.items() if name not in (*used, *TEXTS)}
    texts = {name: getattr(prompt, name) for name in ("question", "answer", "solution")}
    turns = prompt.turns and json.dumps(prompt.turns)
    return (
        others | texts | {"prompt_id": prompt.id, "turns": turns, "row_hash": str(prompt.row_hash)}
    )


def short_cell(cell: Any) -> Any:
    """A cell that is a short text, a number, a boolean or null; `...` for any other."""
    is_short = isinstance(cell, str) and len(cell) <= MAX_CELL_CHARS
    return cell if cell is None or is_short or isinstance(cell, Real) else ...


def typed(values: list[Any]) -> pyarrow.Array:
    """A column of one type, which is text if the values have several."""
    try:
        return pyarrow.array(values)
    except (pyarrow.ArrowInvalid, pyarrow.ArrowTypeError, OverflowError):
        return pyarrow.array([None if value is None else str(value) for value in values])


def readable(rows: Dataset) -> list[str | None]:
    """Removes rows without a readable question or reference answer; always the first stage."""
    return list(cells(rows, "fault"))
