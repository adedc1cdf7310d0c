"""Reads the source column, which names each row's data set in a mixture of data sets."""

import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow

from rlzoo.data.cell_text import is_filled
from rlzoo.data.columns import AUTO, missing_column
from rlzoo.data.detection import rows_with
from rlzoo.data.files import cached_arrays
from rlzoo.data.lazy import Array, SourceIndex
from rlzoo.data.tables import Table, first_rows, has_column, read_cells
from rlzoo.errors import UserError
from rlzoo.types import get_cell
from rlzoo.types.sources import SOURCE_COLUMN, checked_weights
from rlzoo.utils.plain_values import leaves

log = logging.getLogger(__name__)

# A table may mix at most this many data sets, since each data set gets its own metrics.
MAX_SOURCES = 64
# The data set name for rows whose source column is empty.
UNKNOWN = "unknown"


def column_weights(weights: Any) -> dict[str, float] | None:
    """Validates `data.weights`, and returns it as a flat dict of weights by data set name.

    This is for a table whose source column names each row's data set.

    A source name with a dot arrives as nested mappings, which are flattened again.
    """
    if weights is None:
        return None
    if not isinstance(weights, Mapping) or not weights:
        raise UserError(
            f"data.weights={weights} must map the values of the source column to weights, as in "
            "{NAME: 0.7, NAME: 0.3}. To weight files, list them as data=[A,B], not as data.path."
        )
    return checked_weights(dict(leaves(weights)))


def read_sources(table: Table, setting: str, is_required: bool) -> SourceIndex | None:
    """Returns the data set that each row comes from; None if no column names it.

    With `auto`, the result is also None if the column has more than `MAX_SOURCES` distinct values.

    Args:
        setting: the value of `data.source_column`.
        is_required: whether it is an error if the table lacks the column that the setting names.

    Raises:
        UserError: a column that the setting names is missing or has too many values.
    """
    rows = first_rows(table)
    column = default_column(rows) if setting == AUTO else setting
    if not any(has_column(row, column) for row in rows) and not has_late_value(table, column):
        if setting != AUTO and is_required:
            raise UserError(f"{table.name} {missing_column(column, 'source_column', rows)}")
        return None
    key = "sources", table.stamp, len(table), column
    arrays = cached_arrays(key, len(table), lambda: scan_column(table, column))
    if len(arrays["names"]) <= MAX_SOURCES:
        return SourceIndex((*arrays["names"].tolist(),), arrays["codes"])
    problem = (
        f"{table.name}: column {column!r} has more than {MAX_SOURCES} values, too many to use as "
        "sources"
    )
    if setting != AUTO:
        raise UserError(f"{problem}. Set data.source_column to another column, or to null.")
    log.info(f"{problem}. Treating the data as a single source.")
    return None


def has_late_value(table: Table, column: str) -> bool:
    """Searches all rows for a column, since the first lines of a JSON file may lack it."""
    pattern = re.escape(column.partition(".")[0].lower())

    def is_in(batch: pyarrow.RecordBatch) -> bool:
        table.free_memory()
        rows = (row for _, row in rows_with(batch, pattern) if isinstance(row, dict))
        return any(is_filled(get_cell(row, column)) for row in rows)

    def search() -> dict[str, Array]:
        return {"exists": np.array(any(map(is_in, table.batches)))}

    return bool(cached_arrays(("late_value", table.stamp, column), len(table), search)["exists"])


def default_column(rows: Sequence[Mapping[str, Any]]) -> str:
    """Returns the default name of the column that says which data set a row comes from.

    This is `data_source`, or a variant such as "Data Source" if the rows have that instead.
    """
    names = dict.fromkeys(name for row in rows for name in row)
    if SOURCE_COLUMN in names:
        return SOURCE_COLUMN
    spellings = (name for name in names if str(name).lower().replace(" ", "_") == SOURCE_COLUMN)
    return next(spellings, SOURCE_COLUMN)


def scan_column(table: Table, column: str) -> dict[str, Array]:
    """Reads the column that names each row's data set.

    Returns the distinct `names`, and each row's index into them (`codes`), as in a `SourceIndex`.
    Stops early if there are too many names.
    """
    numbers: dict[str, int] = {}
    codes = [np.zeros(0, np.int16)]
    for batch in table.batches:
        # Release the memory-mapped pages of the row batch that was already read.
        table.free_memory()
        cells = [*map(source_name, read_cells(batch, [column])[0])]
        names = {cell: " ".join(cell.split()) for cell in dict.fromkeys(cells)}
        by_cell = {cell: numbers.setdefault(name, len(numbers)) for cell, name in names.items()}
        if len(numbers) > MAX_SOURCES:
            break
        codes.append(np.array([by_cell[cell] for cell in cells], np.int16))
    return {"names": np.array([*numbers]), "codes": np.concatenate(codes)}


def source_name(cell: Any) -> str:
    # Some Parquet writers store text as bytes.
    if isinstance(cell, bytes):
        cell = cell.decode(errors="replace")
    return str(cell) if is_filled(cell) else UNKNOWN
