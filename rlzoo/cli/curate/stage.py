"""The interface of a curation stage, and the rows that stages read and write."""

import difflib
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice, repeat
from numbers import Real
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import pyarrow
from datasets import Dataset

from rlzoo.data.lazy import hash_prompts
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.rows import RowReader
from rlzoo.data.tables import InvalidRow, LongRow, Row, Table, shorten_cell
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError, shorten
from rlzoo.logs.progress import ProgressBars
from rlzoo.types import Prompt
from rlzoo.utils.atomic_files import atomic_write

BATCH = 4096  # the number of rows that are read at a time
# These columns are internal to the curation stages and are not written to the output file.
STAGE_ONLY = ("turns", "row_hash", "fault")
# The rows that `load_rows` returns have these text columns, whatever the data source.
TEXTS = ("prompt_id", "question", "answer", "solution", *STAGE_ONLY)
SOURCE_ROW = "source_row"
# If a column of the original data contains a text of more than this many characters, curation
# stages do not see that column. The standard columns in TEXTS, such as `question`, are exempt.
MAX_CELL_CHARS = 200


class Sifted(NamedTuple):
    """A curation stage's result for R input rows: reasons for removal, and new columns."""

    # [R] for each input row, the reason for removing it, or None to keep it.
    why: Sequence[str | None]
    # The columns that the stage adds, by name. Each has one value per input row.
    columns: Mapping[str, Sequence[Any]] = {}


class Stage(Protocol):
    """A curation stage, which is any callable with this signature.

    It can be a function (with `_partial_: true` in its YAML file) or an object with `__call__`.
    """

    def __call__(self, rows: Dataset, /) -> Sifted | Sequence[str | None]:
        """Decides which of the R input rows to remove. R is at least 1.

        Args:
            rows: a data set with the columns `prompt_id`, `question`, `answer` (the reference
                answer as plain text) and `solution` (text or None), plus the columns of earlier
                stages. It has the source's other columns if they hold only short texts, numbers and
                booleans.

        Returns:
            [R] why each row is removed, or None to keep it. The report groups reasons by the text
            before the first colon. Return a `Sifted` to add columns as well.
        """


def cells(rows: Dataset, name: str, task: str = "") -> Iterator[Any]:
    """Yields the cells of a column in order, reading them in batches.

    Args:
        task: the label of a progress bar. If it is empty, no bar is shown.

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


def optional_cells(rows: Dataset, name: str) -> Iterator[Any]:
    """Iterates over the cells of a column, or yields None for each row if the column is missing."""
    return cells(rows, name) if name in rows.column_names else repeat(None, len(rows))


def short(text: str, max_chars: int = 80) -> str:
    """Returns a text on one line, cut to at most `max_chars` characters."""
    return shorten(" ".join(text.split()), max_chars)


def load_rows(source: PromptSource, path: Path) -> Dataset:
    """Loads a data set's training rows, memory-mapped from a write-once cache file.

    Returns:
        Columns: first TEXTS, in which `turns` is the chat as JSON, `row_hash` is `Prompt.row_hash`,
            and `fault` says why the row is not a valid prompt. Then `source_row`, the row's index
            in the source. Then the source's other columns, if they hold only short texts, numbers
            and booleans. A column of mixed types becomes text.

    Raises:
        UserError: the source cannot be read, or the cache file holds the rows of another source.
    """
    if isinstance(source, FilePrompts):
        table, reader = source.open_split("train")
        stamp: object = [table.stamp, reader.layout.variants]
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


def check_same_source(path: Path, description: dict[bytes, bytes]) -> None:
    """Raises a UserError if the cache file of `load_rows` was written for other data or settings.

    Args:
        description: the metadata that the file should have. `source` identifies the data and its
            columns. `by_row` says whether `row_hash` depends on all columns; files of earlier
            versions lack this key.
    """
    with pyarrow.memory_map(str(path)) as file:
        stored = description | pyarrow.ipc.open_stream(file).schema.metadata
    if without_last_nulls(stored[b"source"]) != without_last_nulls(description[b"source"]):
        raise UserError(
            f"run_dir={path.parent} was created from different data, or the data file has "
            "changed. Use a different run_dir."
        )
    if stored[b"by_row"] != description[b"by_row"]:
        raise UserError(
            f"run_dir={path.parent} was curated with a different data.environment, which "
            "determines whether rows with the same question are duplicates. Use a different "
            "run_dir."
        )


def without_last_nulls(description: bytes) -> bytes:
    """Removes the trailing nulls from each list in the JSON that identifies a data set.

    A field that a later version adds to `Columns` then changes the description only if it is set.
    """
    return re.sub(rb"(, null)+]", b"]", description)


def read_table(table: Table, reader: RowReader) -> Iterator[Row]:
    """Yields each row of a table in the format that curation stages read.

    A row has the standard columns (TEXTS) and the source's remaining columns.
    """
    # These columns of the original data are not copied, because the standard columns (`question`,
    # `answer`, `solution`) already hold their content. Multiple-choice options are part of the
    # question.
    used = {
        name.partition(".")[0]
        for columns in reader.layout.variants
        for field, name in columns.names()
        if field in ("question", "options", "answer", "solution")
    }
    for start in range(0, len(table), BATCH):
        for row in table.rows(slice(start, start + BATCH)):
            try:
                if row is not None:  # None stands for an empty line.
                    yield to_row(reader.prompt(row), used)
            except InvalidRow as problem:
                is_long = isinstance(problem, LongRow)
                yield {
                    "question": str(shorten_cell(row) if is_long else row),
                    "fault": str(problem),
                }


def to_row(prompt: Prompt, used: Collection[str] = ()) -> Row:
    """Converts a prompt to a row in the format that curation stages read.

    The row has the standard columns (TEXTS) and the source's remaining columns.
    """
    if prompt.images is not None:
        raise UserError(
            f"Prompt {prompt.id!r} has images, which rlzoo curate does not support because it "
            "compares rows by text. To curate on the text alone, set data.image_column=null."
        )
    others = {name: cell for name, cell in prompt.row.items() if name not in (*used, *TEXTS)}
    texts = {name: getattr(prompt, name) for name in ("question", "answer", "solution")}
    turns = prompt.turns and json.dumps(prompt.turns)
    return (
        others | texts | {"prompt_id": prompt.id, "turns": turns, "row_hash": str(prompt.row_hash)}
    )


def short_cell(cell: Any) -> Any:
    """Returns the cell if it is a short text, a number, a boolean or None, and `...` otherwise."""
    is_short = isinstance(cell, str) and len(cell) <= MAX_CELL_CHARS
    return cell if cell is None or is_short or isinstance(cell, Real) else ...


def typed(values: list[Any]) -> pyarrow.Array:
    """Converts values to an Arrow array. Values of mixed types are converted to text."""
    try:
        return pyarrow.array(values)
    except pyarrow.ArrowInvalid, pyarrow.ArrowTypeError, OverflowError, UnicodeEncodeError:
        texts = [None if x is None else str(x).encode(errors="replace") for x in values]
        return pyarrow.array(texts, pyarrow.string())


def readable(rows: Dataset) -> list[str | None]:
    """Removes rows without a readable question or reference answer.

    This stage always runs first.
    """
    return list(cells(rows, "fault"))
