"""Saves in-memory data, such as a list or a Dataset, so that it can be read like any file."""

import hashlib
import json
import logging
import os
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.parquet

from rlzoo.data.lazy import Array
from rlzoo.data.tables import parse
from rlzoo.errors import UserError
from rlzoo.types.images import vision
from rlzoo.utils.atomic_files import write_shared_file
from rlzoo.utils.input_limits import ROW, find_excess

log = logging.getLogger(__name__)

# Matches the names of the files of `save_rows`, which hold a hash of their content.
SAVED_ROWS = "data-*.parquet"
# This added column numbers the rows, so that identical rows count as separate prompts.
REPEAT = "rlzoo_repeat"
# A tiny data set that repeats all its rows, such as `rows * 24`, keeps each copy as a separate
# prompt. "Tiny" means at most this many distinct rows: larger data sets have enough prompts for
# training and validation without the copies. `save_rows(may_repeat=True)` keeps the copies at any
# size.
MAX_REPEATED = 16
# If a column's cells are nested deeper than this limit, the column is stored as JSON, since Parquet
# readers refuse deep schemas.
ARROW_CELL = ROW._replace(depth=30)


def save_rows(rows: Any, folder: Path, may_repeat: bool = False, is_held_out: bool = False) -> Path:
    """Writes rows to a Parquet file whose name depends on their content.

    Identical rows count as one prompt, as in any data file. The exception is data with a few rows
    that are all repeated, such as `["Say hello."] * 24`. That would leave too few prompts to train
    and validate on, so every copy counts, and a validation prompt can then have the same question
    as a training prompt.

    Args:
        may_repeat: whether identical rows are separate prompts. An added column `episode` then
            numbers them.
        is_held_out: whether the rows are for validation or testing, where the exception doesn't
            apply.
    """
    table = to_table(rows)
    numbers = pyarrow.array(range(len(table)))
    if may_repeat:
        if len({*map(str, table.to_pylist())}) < len(table):
            name = REPEAT if "episode" in table.column_names else "episode"
            table = table.append_column(name, numbers)
    elif not is_held_out and is_repeated(table):
        log.warning(
            "data= repeats a few rows, so each repeat is treated as a separate prompt. Validation "
            "questions will overlap with the training data."
        )
        table = table.append_column(REPEAT, numbers)
    buffer = pyarrow.BufferOutputStream()
    pyarrow.parquet.write_table(table.replace_schema_metadata(None), buffer)
    content = buffer.getvalue()
    path = folder / f"data-{hashlib.sha256(content).hexdigest()[:12]}.parquet"
    warn_of_other_rows(path)
    write_shared_file(path, content)
    return path


def to_table(rows: Any) -> pyarrow.Table:
    # Neither library is imported here: if `rows` is one of their objects, it is already loaded.
    datasets, pandas = map(sys.modules.get, ("datasets", "pandas"))
    if datasets and isinstance(rows, datasets.Dataset):
        return table_of_dataset(rows)
    if pandas and isinstance(rows, pandas.DataFrame):
        return table_of_frame(rows)
    if isinstance(rows, list | tuple):
        return table_of_list(rows)
    raise UserError(
        f"data= is a {type(rows).__name__}. Pass a datasets.Dataset, a DataFrame, a list of dicts "
        "or strings, or a file name. For a DatasetDict, pass one split. For a dataset mixture, "
        "pass {NAME: Source(DATA), ...}."
    )


def table_of_dataset(dataset: Any) -> pyarrow.Table:
    """Converts a `datasets.Dataset` to a table, and applies its transform once to each row."""
    if dataset.format["type"] != "custom":
        return dataset.with_format("arrow")[:]
    # Read one row at a time, since decoded images are much larger than their files.
    rows = (dataset[i] for i in range(len(dataset)))
    return table_of_list([vision("rows").storable(x) if has_image_objects(x) else x for x in rows])


def table_of_frame(frame: Any) -> pyarrow.Table:
    """Converts a DataFrame to a table, without its index."""
    columns = []
    for name, cells in frame.items():
        if cells.dtype == object:
            columns.append(to_column(str(name), cells.where(cells.notna(), None).tolist()))
        elif cells.dtype == "category" and cells.cat.categories.inferred_type == "interval":
            # Parquet cannot store the bins of `pandas.cut`.
            columns.append(pyarrow.array(cells.cat.rename_categories(str), from_pandas=True))
        else:
            columns.append(pyarrow.array(cells, from_pandas=True))
    return pyarrow.table(columns, names=[*map(str, frame.columns)])


def table_of_list(items: Sequence[Any]) -> pyarrow.Table:
    """Converts a list of rows to a table, with a column for every key that any row has.

    A string or a chat becomes a row with the single column `prompt`.
    """
    if not items:
        raise UserError("data= has no rows.")
    rows = [{"prompt": item} if isinstance(item, str | list) else item for item in items]
    for i, row in enumerate(rows):
        if not isinstance(row, Mapping):
            raise UserError(
                f"data=: row {i} is a {type(row).__name__}, not a dict, string or chat."
            )
    names = dict.fromkeys(name for row in rows for name in row)
    return pyarrow.table({str(x): to_column(str(x), [row.get(x) for row in rows]) for x in names})


def to_column(name: str, cells: list[Any]) -> pyarrow.Array:
    """Converts cells to an Arrow column from which they can be read back unchanged.

    Arrow gives all dicts in a column the same keys, key order and types. If that would change any
    dict, the column is stored as JSON.
    """
    types = {*map(type, cells)}
    if np.float32 in types and types & {float, np.float64}:
        # Arrow would widen the float32 0.1 to 0.1000000015.
        cells = [array_values(x) if isinstance(x, np.float32) else x for x in cells]
    nested = {i: cell for i, cell in enumerate(cells) if isinstance(cell, dict | list | tuple)}
    deep = [i for i, cell in nested.items() if find_excess(cell, ARROW_CELL)]
    for i in deep:
        if excess := find_excess([cells[i]], ROW):
            raise UserError(f"data=: column {name!r} of row {i} {excess.description}. Remove it.")
    has_huge_integer = any(isinstance(cell, int) and abs(cell) > 2**53 for cell in cells)
    if (nested or has_huge_integer) and has_text_keys(cells):
        # JSON cannot hold dates, bytes or sets. A column with such cells is stored with Arrow's
        # own types instead.
        with suppress(TypeError):
            texts = [None if cell is None else to_json(cell) for cell in cells]
            if deep or not survives_arrow(name, cells, texts):
                return pyarrow.array(texts, pyarrow.json_(pyarrow.large_string()))
    try:
        return pyarrow.array(with_sorted_sets(cells))
    except UnicodeError as error:
        raise UserError(
            f"data=: column {name!r} has text that is not valid Unicode ({error}). Remove it."
        ) from error
    except (pyarrow.ArrowException, OverflowError) as error:
        if has_image_objects(cells):
            return to_column(name, vision("rows").storable(cells))
        plain = [*map(plain_cell, cells)]
        if any(new is not old for new, old in zip(plain, cells, strict=True)):
            return to_column(name, plain)
        raise UserError(
            f"data=: column {name!r} has values of different types ({error}). Convert them to "
            "strings."
        ) from error


def plain_cell(cell: Any) -> Any:
    """Converts a missing value of pandas to None, and an array or a tensor to lists."""
    is_nan = isinstance(cell, float) and np.isnan(cell)
    if is_nan or cell is getattr(sys.modules.get("pandas"), "NA", None):
        return None
    # An array with more axes may be an image, which must not pass for a list of numbers.
    if hasattr(cell, "__array__") and getattr(cell, "ndim", None) in (0, 1, 2):
        return array_values(np.asarray(cell))
    return cell


def array_values(array: np.generic | Array) -> Any:
    """Converts NumPy's values to Python's. The float32 0.1 becomes 0.1, and not 0.1000000015."""
    if array.dtype.kind == "f" and array.dtype != np.float64:
        return np.asarray(array).astype(str).astype(float).tolist()
    return array.tolist()


def with_sorted_sets(value: Any) -> Any:
    """Sorts the sets of texts in a value, since their order differs between processes."""
    if isinstance(value, set) and all(isinstance(item, str) for item in value):
        return sorted(value)
    if isinstance(value, dict):
        return {key: with_sorted_sets(cell) for key, cell in value.items()}
    return [*map(with_sorted_sets, value)] if isinstance(value, list | tuple) else value


def to_json(cell: Any) -> str:
    """Writes a cell as JSON, including NumPy's values; raises a TypeError for other objects."""

    def convert(value: Any) -> Any:
        if isinstance(value, np.generic | np.ndarray) and value.dtype != object:
            return array_values(value)
        raise TypeError(f"A {type(value).__name__} can't be serialized as JSON.")

    return json.dumps(cell, default=convert)


def has_image_objects(value: Any) -> bool:
    """Returns whether a value contains a PIL image or a path object, at any depth."""
    if isinstance(value, dict | list | tuple):
        return any(map(has_image_objects, value.values() if isinstance(value, dict) else value))
    # Pillow is not imported here: if the value is a PIL image, it is already loaded.
    pillow = sys.modules.get("PIL.Image")
    return isinstance(value, os.PathLike) or bool(pillow and isinstance(value, pillow.Image))


def has_text_keys(value: Any) -> bool:
    """Returns whether all dict keys in a value are strings. JSON would convert any other key."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and has_text_keys(cell) for key, cell in value.items())
    return all(map(has_text_keys, value)) if isinstance(value, list | tuple) else True


def survives_arrow(name: str, cells: list[Any], texts: list[str | None]) -> bool:
    """Returns whether cells have the same JSON text after conversion to Arrow and back."""
    try:
        table = pyarrow.table({name: cells})
    except pyarrow.ArrowException, OverflowError:
        return False
    # Parquet cannot store a dict without keys.
    if "struct<>" in str(table[name].type):
        return False
    rows = (row for batch in table.to_batches(4096) for row in parse(batch))
    restored = (to_json(row[name]) if isinstance(row, dict) else None for row in rows)
    return all(a == b for a, b in zip(restored, texts, strict=True))


def is_repeated(table: pyarrow.Table) -> bool:
    """Returns whether a table has only a few distinct rows, each repeated, as in `rows * 24`."""
    counts = Counter[str]()
    for batch in table.to_batches(max_chunksize=256):
        counts.update(map(str, batch.to_pylist()))
        if len(counts) > MAX_REPEATED:
            return False
    return min(counts.values(), default=0) > 1


def warn_of_other_rows(path: Path) -> None:
    """Warns if a resumed run's `data=` rows differ from the rows that the run saved.

    The warning names the file with the saved rows.
    """
    earlier = sorted(path.parent.glob(SAVED_ROWS), key=os.path.getmtime)
    if earlier and not path.exists() and (path.parent.parent / "checkpoints").exists():
        log.warning(
            "data= differs from the rows that this run saved. (The saved rows may be missing keys "
            "that weren't in their first row.) To resume with the saved rows, pass "
            f'data="{earlier[-1]}".'
        )
