"""Converts data files to cached Arrow IPC streams, and parses rows on access."""

import json
import lzma
import mmap
import re
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile

import numpy as np
import pyarrow
import pyarrow.compute
from numpy.typing import NDArray

from rlzoo.data.files import cache_file, find_files, path_text
from rlzoo.data.formats import (
    JSON,
    UNIT,
    Content,
    detect_content,
    json_buffer,
    json_columns,
    read_batches,
)
from rlzoo.data.totals import without_totals
from rlzoo.errors import FULL, UserError, convert_text, first_line
from rlzoo.types import get_cell
from rlzoo.utils.input_limits import ROW, TEXT, Excess, OverLimit, find_excess, load_json
from rlzoo.utils.open_files import allow_open_files

NARROW = {pyarrow.float32(): np.float32, pyarrow.float16(): np.float16}
MISSING = object()
# Arrow gives all dicts in a column the same keys, and fills the missing ones with null. Dicts in a
# column or nested field with one of these names really do have different keys, so the added nulls
# are removed on reading.
SPARSE = ("tools", "tool_calls")
# Automatic column detection looks at this many rows from the start of each file.
NUM_SAMPLED = 200
# Automatic column detection sees only SAMPLE_CHARS characters at each end of a huge text, and
# SAMPLE_VALUES items at each end of a huge list.
SAMPLE_CHARS = 4096
SAMPLE_VALUES = 8
# Each memory map counts as an open file, and a run opens its data several times. So the limit on
# open files is raised to this many for each data file.
OPEN_FILES_PER_FILE = 16
# Deleting these bytes from JSON lines leaves only the opening brackets of each line.
NOT_BRACKETS = bytes({*range(256)} - {*b"[{\n"})


class InvalidRow(ValueError):
    """Raised for a row that cannot be used. The caller adds the file and line to the message."""


class LongRow(InvalidRow):
    """Raised for a row that exceeds a size limit.

    With `datamodule.on_too_long=drop`, such rows are left out, like prompts that are too long.
    """


Row = dict[str, Any]
RawRow = Row | InvalidRow | None  # None stands for an empty line.
# Column detection reads the same rows many times, so the shortened copies of huge rows are cached
# here. The outer key is `Table.streams`, and the inner key is the row index.
_shortened: dict[object, dict[int, Row]] = {}


def has_column(row: Row, name: str) -> bool:
    return get_cell(row, name, MISSING) is not MISSING


def column_names(rows: Iterable[Row]) -> list[str]:
    """Returns the names of all columns and their dict fields (`a.b`), in order of appearance."""
    names: dict[str, None] = {}
    for row in rows:
        for name, cell in row.items():
            names[name] = None
            names |= {f"{name}.{field}": None for field in (cell if isinstance(cell, dict) else ())}
    return list(names)


class TableFile(NamedTuple):
    name: str
    start: int  # the index of the file's first row in the table
    unit: str  # the word for a row in messages: "line" or "row"


class Table:
    """The rows of one or more data files, memory-mapped and parsed on access.

    Args:
        name: the table's name in messages.
        streams: for each file, its name and the path of the Arrow stream with its rows.
        stamp: a cache key that changes whenever the files change.
        sheets: the names of the files whose last row is left out if it holds column totals.
    """

    def __init__(
        self,
        name: str,
        streams: Iterable[tuple[str, Path]],
        stamp: object,
        sheets: Collection[str] = (),
    ) -> None:
        self.name = name
        self.stamp = stamp
        self.streams = tuple(streams)
        self.files: list[TableFile] = []
        self.maps: list[mmap.mmap] = []
        self.batches: list[pyarrow.RecordBatch] = []
        sizes = [0]
        for name, path in self.streams:
            with path.open("rb") as file:
                self.maps.append(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
            stream = pyarrow.ipc.open_stream(pyarrow.py_buffer(self.maps[-1]))
            unit = (stream.schema.metadata or {}).get(UNIT, b"row").decode()
            self.files.append(TableFile(name, sum(sizes), unit))
            batches = [*stream]
            if name in sheets:
                batches = without_totals(batches, name)
            self.batches += batches
            sizes += map(len, batches)
        # [batches + 1] the index of each batch's first row, followed by the total number of rows.
        self.starts = np.cumsum(sizes)

    def __len__(self) -> int:
        return int(self.starts[-1])

    def rows(self, indices: Sequence[int] | slice) -> list[RawRow]:
        indices = range(len(self))[indices] if isinstance(indices, slice) else indices
        chosen = np.array(indices, int)
        # Find the batch that holds each row.
        numbers = np.searchsorted(self.starts, chosen, side="right") - 1
        rows: dict[int, RawRow] = {}
        for number in np.unique(numbers):
            in_batch = chosen[numbers == number]
            positions = in_batch - self.starts[number]
            rows |= zip(in_batch.tolist(), parse_at(self.batches[number], positions), strict=True)
            self.free_memory()
        return [rows[index] for index in indices]

    def free_memory(self) -> None:
        """Releases the memory-mapped pages that have been read."""
        for pages in self.maps:
            pages.madvise(mmap.MADV_DONTNEED)

    def location(self, index: int) -> str:
        """Returns the file and line of a row, for messages."""
        file = next(file for file in reversed(self.files) if file.start <= index)
        return f"{file.name}, {file.unit} {index - file.start + 1}"


def dict_rows(table: Table, indices: Sequence[int]) -> list[Row]:
    """Returns the valid rows at `indices` for column detection, with huge cells shortened."""
    shortened = _shortened.setdefault(table.streams, {})
    unknown = [index for index in indices if index not in shortened]
    rows = dict(zip(unknown, table.rows(unknown), strict=True))
    for index, row in rows.items():
        if isinstance(row, dict) and find_excess(row, TEXT):
            shortened[index] = shorten_cells(row)
    samples = (shortened.get(index) or rows[index] for index in indices)
    return [row for row in samples if isinstance(row, dict)]


def shorten_cells(row: Row) -> Row:
    return {
        name: shorten_cell(cell) if find_excess(cell, TEXT) else cell for name, cell in row.items()
    }


def shorten_cell(cell: Any) -> Any:
    """Cuts the middle out of long strings and lists in a cell, and keeps its structure."""
    if isinstance(cell, dict):
        return {name: shorten_cell(value) for name, value in islice(cell.items(), NUM_SAMPLED)}
    if not isinstance(cell, str | bytes | list):
        return cell
    count = SAMPLE_VALUES if isinstance(cell, list) else SAMPLE_CHARS
    ends = cell[:count] + cell[max(count, len(cell) - count) :]  # type: ignore[operator]
    return [*map(shorten_cell, ends)] if isinstance(ends, list) else ends


def first_rows(table: Table) -> list[Row]:
    """Returns the first NUM_SAMPLED rows of each file."""
    samples = (range(len(table))[file.start : file.start + NUM_SAMPLED] for file in table.files)
    return dict_rows(table, sorted({index for sample in samples for index in sample}))


def parse(batch: pyarrow.RecordBatch) -> list[RawRow]:
    if JSON in batch.schema.names:
        return [parse_json(line) for line in batch[JSON].to_pylist()]
    converted = [*filter(is_converted, batch.schema)]
    is_large = batch.get_total_buffer_size() > ROW.size
    return [restore_row(row, converted, is_large) for row in batch.to_pylist()]


def read_cells(batch: pyarrow.RecordBatch, names: Sequence[str]) -> list[list[Any]]:
    """Returns the cells of each named column, and avoids parsing whole rows where possible.

    Dots in a name lead into nested cells. An invalid or empty row has None in every column.
    """
    columns = batch
    if JSON in batch.schema.names and not any("." in name for name in names):
        # If a line is invalid or a cell is not a string, fall back to parsing whole rows.
        with suppress(pyarrow.ArrowInvalid):
            columns = json_columns(batch, names)
    plain = {field.name for field in columns.schema if not is_converted(field)}
    roots = [name if name in columns.schema.names else name.partition(".")[0] for name in names]
    if len(columns) == len(batch) and plain.issuperset(roots):
        return [*map(partial(column_cells, columns), roots, names, strict=True)]
    rows = [row if isinstance(row, dict) else {} for row in parse(batch)]
    return [[get_cell(row, name) for row in rows] for name in names]


def column_cells(columns: pyarrow.RecordBatch, root: str, name: str) -> list[Any]:
    """Returns the cells of `name`, which is the column `root` or a path into it."""
    cells: list[Any] = columns[root].to_pylist()
    return cells if name == root else [get_cell({root: cell}, name) for cell in cells]


def restore_row(row: Row, converted: Sequence[pyarrow.Field], may_be_large: bool) -> RawRow:
    """Checks a row from Arrow against the limits, and restores the cells of `converted`."""
    if may_be_large and (excess := find_excess(row, ROW)):
        return excess_error(excess)
    try:
        for field in converted:
            row[field.name] = restore_cell(row[field.name], field.type, field.name in SPARSE)
    except OverLimit as error:
        return InvalidRow(str(error))
    # Spreadsheets may end in rows whose cells are all empty. Treat them like empty lines.
    return row if any(cell is not None for cell in row.values()) else None


def excess_error(excess: Excess) -> InvalidRow:
    return (InvalidRow if excess.is_nesting else LongRow)(excess.description)


def is_within_limits(batch: pyarrow.RecordBatch) -> bool:
    """Returns whether all rows of a batch are within the limits, and parses few of them."""
    if batch.get_total_buffer_size() > ROW.size:
        return False
    if JSON in batch.schema.names:
        brackets = json_buffer(batch).to_pybytes().translate(None, NOT_BRACKETS).split(b"\n")
        suspects = [i for i, line in enumerate(brackets) if len(line) > ROW.depth]
        rows = parse_at(batch, np.array(suspects))
    else:
        names = [field.name for field in batch.schema if "arrow.json" in str(field.type)]
        rows = parse(batch.select(names)) if names else []
    return not any(isinstance(row, InvalidRow) for row in rows)


def parse_at(batch: pyarrow.RecordBatch, positions: NDArray[Any]) -> list[RawRow]:
    # `pyarrow.array` would import pandas, which takes a second.
    buffers = [None, pyarrow.py_buffer(positions.astype(np.int64))]
    indices = pyarrow.Array.from_buffers(pyarrow.int64(), len(positions), buffers)
    try:
        return parse(batch.take(indices))
    except pyarrow.ArrowNotImplementedError:
        # `take` does not support string views, which Polars writes.
        return [parse(batch.slice(position, 1))[0] for position in positions]


def is_converted(field: pyarrow.Field) -> bool:
    """Returns whether a column's cells may need `restore_cell` after being read from Arrow.

    Nested values count too.
    """
    has_type = any(word in str(field.type) for word in ("float", "arrow.json", *SPARSE))
    has_map = "map<" in str(field.type)
    return has_type or has_map or field.name in SPARSE


def restore_cell(value: Any, type_: pyarrow.DataType, is_sparse: bool) -> Any:
    """Restores a cell to what it was before Arrow stored it.

    JSON is parsed. Float32 numbers stay float32, since a Python float would turn 0.1 into
    0.1000000015.

    Args:
        is_sparse: whether to drop the nulls that Arrow adds to give all dicts the same keys.
    """
    if value is None:
        return None
    if isinstance(type_, pyarrow.JsonType):
        return load_json(value)
    if isinstance(type_, pyarrow.BaseExtensionType):
        return value
    if isinstance(type_, pyarrow.MapType):
        return {key: restore_cell(cell, type_.item_type, is_sparse) for key, cell in value}
    if isinstance(value, dict):
        return {
            field.name: restore_cell(
                value[field.name], field.type, is_sparse or field.name in SPARSE
            )
            for field in type_
            if value[field.name] is not None or not is_sparse
        }
    if isinstance(value, list):
        return [restore_cell(cell, type_.value_type, is_sparse) for cell in value]
    return NARROW[type_](value) if type_ in NARROW else value


# Functions that open data files as a table, and parse their JSON lines


def open_table(
    path: str | tuple[str, ...],
    key: str = "path",
    *,
    file_format: str = "auto",
    skip_totals: bool = False,
    columns: tuple[str, ...] = (),
    **options: Any,
) -> Table:
    """Opens data files, or one split of a folder or hub data set, as a `Table`.

    Args:
        path, key, options: see `rlzoo.data.files.find_files`.
        file_format: the expected format; "auto" accepts any.
        skip_totals: see `rlzoo.data.prompts.FilePrompts`.
        columns: names that the header of a CSV file is expected to have.

    Raises:
        UserError: there are no such files, or they cannot be read.
    """
    files = find_files(path, key, **options)
    allow_open_files(OPEN_FILES_PER_FILE * len(files))
    stamp = file_stamps(files)
    streams = []
    sheets = []
    for file in files:
        try:
            content = detect_content(file, file_format)
            if content.kind == "csv":
                sheets.append(str(file))
                content = content._replace(columns=columns)
            write = partial(write_stream, file, content)
            stream = cache_file((file_stamps([file]), content), ".arrow", write)
        except UserError:
            raise
        except OverLimit as error:
            raise UserError(f"{file}, {error}. Fix the file.") from error
        except (EOFError, OSError, ValueError, lzma.LZMAError, zlib.error, BadZipFile) as error:
            # The cache's disk is full. That is not the data file's fault, so do not report it as
            # unreadable.
            if isinstance(error, OSError) and error.errno in FULL:
                raise
            raise unreadable(file, error) from error
        streams.append((str(file), stream))
    if file_stamps(files) != stamp:
        raise UserError(
            f"{path_text(path)} changed while it was being read. Try again once the file is "
            "complete."
        )
    return Table(path_text(path), streams, stamp, sheets if skip_totals else ())


def unreadable(file: Path, error: Exception) -> UserError:
    reason = first_line(error)
    fix = "Check that it is complete."
    if isinstance(error, json.JSONDecodeError):
        fix = "Fix the JSON at that position."
    elif "utf" in reason.lower():
        fix = convert_text(file)
    elif re.search("too deep|depth", reason):
        fix = "A column is nested too deeply for Arrow. Remove it, or store it as a JSON string."
    return UserError(f"{file} cannot be read ({reason}). {fix}")


def file_stamps(files: Sequence[Path]) -> list[tuple[str, int, int]]:
    """Returns the path, size and modification time of each file."""
    stats = ((file, file.stat()) for file in files)
    return [(str(file.absolute()), stat.st_size, stat.st_mtime_ns) for file, stat in stats]


def write_stream(file: Path, content: Content, path: Path) -> None:
    """Writes a file's rows as an Arrow stream."""
    with read_batches(file, content) as batches:
        names = batches.schema.names
        if twice := [name for name, count in Counter(names).items() if count > 1]:
            raise UserError(f"{file}: two columns have the name {twice[0]!r}. Rename one.")
        with pyarrow.ipc.new_stream(str(path), batches.schema) as sink:
            for batch in batches:
                sink.write_batch(batch)


def json_object(pairs: list[tuple[str, Any]]) -> Row:
    """Builds a dict from a JSON object's pairs. A duplicate key gets an InvalidRow as its value."""
    row = dict(pairs)
    if len(row) < len(pairs):
        count = Counter(name for name, _ in pairs)
        row |= {name: InvalidRow(f"has the key {name!r} twice") for name in row if count[name] > 1}
    return row


# Numbers are parsed as Decimal, so that they keep exactly the digits of the file.
DECODER = json.JSONDecoder(
    parse_float=Decimal, parse_int=Decimal, parse_constant=Decimal, object_pairs_hook=json_object
)


def parse_json(line: str) -> RawRow:
    """Parses a line of JSON as a row. Returns None if it is empty, and an InvalidRow if invalid."""
    line = line.rstrip()
    if not line:
        return None
    if excess := ROW.excess(size=len(line)):
        return excess_error(excess)
    try:
        row = DECODER.decode(line)
    except RecursionError:
        return excess_error(ROW.too_deep())
    except InvalidOperation:
        return InvalidRow("has a number with too large an exponent")
    except ValueError as error:
        return InvalidRow(f"is not valid JSON ({error}); write one object per line")
    if line.count("[") + line.count("{") > ROW.depth and (excess := find_excess(row, ROW)):
        return excess_error(excess)
    return row if isinstance(row, dict) else InvalidRow("is JSON, but not an object")
