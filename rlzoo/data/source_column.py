"""The sources of one table, which a column names for each row."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow
import pyarrow.json

from rlzoo.data.answers import is_filled
from rlzoo.data.columns import AUTO, missing_column
from rlzoo.data.files import cached_arrays
from rlzoo.data.formats import JSON, json_buffer
from rlzoo.data.lazy import Array, SourceIndex
from rlzoo.data.tables import Table, first_rows, has_column, parse
from rlzoo.errors import UserError
from rlzoo.types import get_cell
from rlzoo.types.sources import SOURCE_COLUMN, checked_weights
from rlzoo.utils.values import leaves

log = logging.getLogger(__name__)

MAX_SOURCES = 64  # each has its own metrics
UNKNOWN = "unknown"  # the source of a row that names none


def column_weights(weights: Any) -> dict[str, float] | None:
    """The setting `data.weights` of a table, checked. A dot in a name has nested it."""
    if weights is None:
        return None
    if not isinstance(weights, Mapping) or not weights:
        raise UserError(
            f"data.weights={weights} must name the sources of a column: {{NAME: 0.7, NAME: 0.3}}."
            " To weigh files, list them as data=[A,B], not as data.path."
        )
    return checked_weights(dict(leaves(weights)))


def read_sources(table: Table, setting: str, is_required: bool) -> SourceIndex | None:
    """The source of each row; None if the table has no such column.

    Args:
        setting: `data.source_column`.
        is_required: whether the table must have a column that the setting names.

    Raises:
        UserError: a column that the setting names is missing or has too many values.
    """
    rows = first_rows(table)
    column = default_column(rows) if setting == AUTO else setting
    if not any(has_column(row, column) for row in rows):
        if setting != AUTO and is_required:
            raise UserError(f"{table.name} {missing_column(column, 'source_column', rows)}")
        return None
    key = "sources", table.stamp, len(table), column
    arrays = cached_arrays(key, len(table), lambda: scan_column(table, column))
    if len(arrays["names"]) <= MAX_SOURCES:
        return SourceIndex((*arrays["names"].tolist(),), arrays["codes"])
    problem = f"{table.name}: column {column!r} has over {MAX_SOURCES} values, too many for sources"
    if setting != AUTO:
        raise UserError(f"{problem}. Set data.source_column to another column, or to null.")
    log.info(f"{problem}. The data counts as one.")
    return None


def default_column(rows: Sequence[Mapping[str, Any]]) -> str:
    """`data_source`, or a spreadsheet's spelling of it that the rows have instead."""
    names = dict.fromkeys(name for row in rows for name in row)
    if SOURCE_COLUMN in names:
        return SOURCE_COLUMN
    spellings = (name for name in names if str(name).lower().replace(" ", "_") == SOURCE_COLUMN)
    return next(spellings, SOURCE_COLUMN)


def scan_column(table: Table, column: str) -> dict[str, Array]:
    """The fields of a `SourceIndex`; incomplete once there are too many names."""
    numbers: dict[str, int] = {}
    codes = [np.zeros(0, np.int16)]
    for batch in table.batches:
        table.free_memory()  # of the batch before
        cells = [str(cell) if is_filled(cell) else UNKNOWN for cell in read_cells(batch, column)]
        names = {cell: " ".join(cell.split()) for cell in dict.fromkeys(cells)}
        by_cell = {cell: numbers.setdefault(name, len(numbers)) for cell, name in names.items()}
        if len(numbers) > MAX_SOURCES:
            break
        codes.append(np.array([by_cell[cell] for cell in cells], np.int16))
    return {"names": np.array([*numbers]), "codes": np.concatenate(codes)}


def read_cells(batch: pyarrow.RecordBatch, column: str) -> list[Any]:
    """The cells of a column, without parsing whole rows where that is possible."""
    rows = batch
    if JSON in batch.schema.names and "." not in column:
        with suppress(pyarrow.ArrowInvalid):  # a line is invalid, or a cell is no text
            lines = json_buffer(batch)
            schema = pyarrow.schema({column: pyarrow.string()})
            rows = pyarrow.json.read_json(
                pyarrow.BufferReader(lines),
                pyarrow.json.ReadOptions(block_size=len(lines) + 1),
                pyarrow.json.ParseOptions(schema, unexpected_field_behavior="ignore"),
            )
    if column in rows.schema.names and len(rows) == len(batch):
        return list(rows[column].to_pylist())
    return [get_cell(row, column) if isinstance(row, dict) else None for row in parse(batch)]
