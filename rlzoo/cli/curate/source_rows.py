"""Reads a data source's rows with their original columns, and writes the rows that are kept."""

import json
import logging
import math
import re
from collections.abc import Collection, Iterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.parquet
from datasets import Dataset

from rlzoo.cli.curate.stage import BATCH, SOURCE_ROW, STAGE_ONLY, cells
from rlzoo.data.answers import ANY
from rlzoo.data.cell_text import MAX_DIGITS, decimal_text, json_value
from rlzoo.data.chats import is_chat
from rlzoo.data.columns import RECORDED, TEMPLATE_ARGUMENTS, Columns, Layout
from rlzoo.data.formats import JSON
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.tables import InvalidRow, Row, parse
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError
from rlzoo.types import Prompt, get_cell
from rlzoo.utils.atomic_files import atomic_write

log = logging.getLogger(__name__)

# The type for columns that fit no scalar type. JSON can hold any value unchanged.
JSON_TYPE = pyarrow.json_(pyarrow.large_string())
SCALAR_TYPES = {
    frozenset(): pyarrow.null(),
    frozenset({str}): pyarrow.string(),
    frozenset({bool}): pyarrow.bool_(),
    frozenset({int}): pyarrow.int64(),
    frozenset({float}): pyarrow.float64(),
}
# A data row, paired with the names of the columns that hold its question, answer and other prompt
# fields.
Cells = tuple[Row, Columns]


class SourceRows:
    """The training rows of a data set, with all their original columns.

    The rows are in the same order as those of `load_rows`.

    Attributes:
        schema: the Arrow schema of all columns.
        used: the names of the columns from which the prompts are built.
    """

    def __init__(self, source: PromptSource) -> None:
        self.source = source
        self.prompts: Sequence[Prompt] = ()
        self.batches: Sequence[pyarrow.RecordBatch] = ()
        self.layout = Layout(())
        if isinstance(source, FilePrompts):
            self.table, reader = source.open_split("train")
            self.batches = self.table.batches
            self.layout = reader.layout
        else:
            self.prompts = source.load("train")
            if self.prompts[0].grader is not None:
                log.warning(
                    "Curated rows are graded against their reference answers, not by the task's "
                    "own grader."
                )
        schemas = [batch.schema for batch in self.batches]
        is_uniform = bool(schemas) and all(schema == schemas[0] for schema in schemas)
        # True if the columns keep their Arrow types. That requires one schema for all batches, and
        # batches that do not hold unparsed JSON lines. Otherwise the types are inferred from the
        # cells.
        self.is_arrow = is_uniform and JSON not in schemas[0].names
        self.used = set[str]()
        # True if any row has chat messages or multiple-choice options. A text-only `question`
        # column cannot represent those.
        self.has_more_than_text = False
        self.sizes: list[int] = []  # the number of rows in each chunk
        kinds: dict[str, set[type]] = {}
        num_chunks = len(self.batches) or math.ceil(len(self.prompts) / BATCH)
        for number in range(num_chunks):
            rows = self.read_chunk(number)
            self.sizes.append(len(rows))
            for columns in {columns for _, columns in rows.values()}:
                names = [name for _, name in columns.names()]
                self.used |= {*names, *(name.partition(".")[0] for name in names)}
            for row, columns in rows.values():
                is_text = not columns.options and not is_chat(get_cell(row, columns.chat))
                self.has_more_than_text |= not is_text
                for name, cell in row.items():
                    kinds.setdefault(name, set()).update(() if cell is None else [kind_of(cell)])
        types = {name: SCALAR_TYPES.get(frozenset(x), JSON_TYPE) for name, x in kinds.items()}
        self.schema = schemas[0].remove_metadata() if self.is_arrow else pyarrow.schema(types)

    def read_chunk(self, number: int) -> dict[int, Cells]:
        """Returns a chunk's rows, keyed by their index within the chunk. Skips empty lines."""
        if not self.batches:
            prompts = self.prompts[number * BATCH : (number + 1) * BATCH]
            return dict(enumerate(map(prompt_cells, prompts)))
        # Releases the memory-mapped pages of the previous chunk.
        self.table.free_memory()
        rows = {}
        for i, row in enumerate(parse(self.batches[number])):
            if row is not None:
                values = row if isinstance(row, dict) else {}
                columns = self.layout.columns_of(values)
                rows[i] = values if self.is_arrow else plain_row(values, columns), columns
        return rows

    def select(self, indices: Sequence[int]) -> Iterator[pyarrow.RecordBatch]:
        """Yields the rows at `indices` in batches. The indices must be in ascending order.

        It adds the column RECORDED, which names the columns that hold each row's prompt fields.
        """
        chosen = np.array(indices)
        starts = np.cumsum([0, *self.sizes])
        bounds = np.searchsorted(chosen, starts)
        for number in np.flatnonzero(np.diff(bounds)).tolist():
            rows = self.read_chunk(number)
            in_chunk = chosen[bounds[number] : bounds[number + 1]] - starts[number]
            positions = np.array([*rows])[in_chunk].tolist()
            selected, columns = zip(*(rows[i] for i in positions), strict=True)
            if self.is_arrow:
                arrays = self.batches[number].take(positions).columns
            else:
                arrays = [
                    to_array([row.get(x.name) for row in selected], x.type) for x in self.schema
                ]
            records = {x: x.to_record() for x in {*columns}}
            named = dict(zip(self.schema.names, arrays, strict=True))
            yield pyarrow.record_batch(named | {RECORDED: [records[x] for x in columns]})

    def excluded_columns(self, kept: Sequence[str] | None) -> set[str]:
        """Returns the names of the columns to omit from the output.

        These are the columns that the prompts do not use and that `kept`, the setting `columns`,
        does not list. If `kept` is None, no column is omitted.

        Raises:
            UserError: `kept` names a column that does not exist.
        """
        others = {*self.schema.names, SOURCE_ROW} - self.used - {RECORDED}
        if missing := set(kept or ()) - others - self.used:
            raise UserError(
                f"columns: column {min(missing)!r} is missing."
                f" Columns: {', '.join(sorted(others))}."
            )
        return set() if kept is None else others - set(kept)

    def write(
        self, rows: Dataset, path: Path, excluded: Collection[str] = (), ids: str = ""
    ) -> None:
        """Atomically writes rows to a parquet file that `data=file` can read.

        The file has the source's columns unchanged, plus the columns of `rows` that the source does
        not have. STAGE_ONLY is left out, and so are the added `question` and `answer` if
        `has_more_than_text`.

        Args:
            rows: rows from `load_rows`, with the columns that stages have added.
            excluded: columns to leave out.
            ids: if given, the name of an extra column that holds each row's `prompt_id`.
        """
        unwanted = ({*self.schema.names} - {SOURCE_ROW}) | {*STAGE_ONLY, *excluded}
        if self.has_more_than_text:
            unwanted |= {"question", "answer"}
        added = [name for name in rows.column_names if name not in unwanted]
        rows = rows.with_format("arrow")
        indices = [*cells(rows, SOURCE_ROW)]

        def tables() -> Iterator[pyarrow.Table]:
            start = 0
            for batch in self.select(indices):
                curated = rows[start : start + len(batch)]
                start += len(batch)
                columns = {name: batch[name] for name in batch.schema.names if name not in excluded}
                columns |= {name: curated[name] for name in added}
                yield pyarrow.table(columns | ({ids: curated["prompt_id"]} if ids else {}))

        remaining = tables()
        first = next(remaining)
        with atomic_write(path) as partial:
            with pyarrow.parquet.ParquetWriter(partial, first.schema) as writer:
                writer.write_table(first)
                for table in remaining:
                    writer.write_table(table)


def prompt_cells(prompt: Prompt) -> Cells:
    """Converts a prompt into a row that `data=file` can read.

    It is used for data sources that are not files.
    """
    row = {
        **prompt.row,
        "prompt_id": prompt.id,
        "question": [*prompt.turns] if prompt.turns else prompt.question,
        "answer": prompt.reference,
        "solution": [*prompt.completion] if prompt.completion else prompt.solution,
    }
    answer = "answer" if prompt.answer else None
    answer_format = "plain" if prompt.ground_truth is None else ANY
    columns = Columns(("question",), answer, answer_format, "solution", "prompt_id")
    if prompt.template_arguments:
        row[TEMPLATE_ARGUMENTS] = dict(prompt.template_arguments)
        columns = columns._replace(template_arguments=TEMPLATE_ARGUMENTS)
    return row, columns


def plain_row(row: Row, columns: Columns) -> Row:
    """Converts the numbers in a row to Python's int and float.

    A number in the question or answer that would lose digits, such as the answer 1.50, becomes text
    instead.
    """
    names = [name for field, name in columns.names() if field in ("question", "answer", "options")]
    exact = set[str]() if columns.answer_format == ANY else {x.partition(".")[0] for x in names}
    return {name: plain_cell(cell, name in exact) for name, cell in row.items()}


def plain_cell(cell: Any, keeps_digits: bool) -> Any:
    if isinstance(cell, dict):
        return {name: plain_cell(value, keeps_digits) for name, value in cell.items()}
    if isinstance(cell, list):
        return [plain_cell(value, keeps_digits) for value in cell]
    # If a JSON object has a duplicate key, the reader stores an InvalidRow as that key's value.
    if isinstance(cell, InvalidRow):
        return None
    value = json_value(cell)
    if (
        keeps_digits
        and isinstance(cell, Decimal)
        and abs(cell.adjusted()) < MAX_DIGITS
        and cell.is_finite()
    ):
        text = decimal_text(cell)
        is_exact = Decimal(str(value)).is_finite() and decimal_text(Decimal(str(value))) == text
        return value if is_exact else text
    return value


def kind_of(cell: Any) -> type:
    """Returns a cell's Python type, or `object` if the cell must be stored as JSON.

    `object` is returned for a text with surrogate characters, and for an integer beyond 2**53.
    """
    if isinstance(cell, str) and not cell.isascii():
        return object if re.search("[\ud800-\udfff]", cell) else str
    return object if isinstance(cell, int) and abs(cell) > 2**53 else type(cell)


def to_array(values: list[Any], type_: pyarrow.DataType) -> pyarrow.Array:
    if type_ == JSON_TYPE:
        values = [None if x is None else json.dumps(x, default=str) for x in values]
    return pyarrow.array(values, type_)
