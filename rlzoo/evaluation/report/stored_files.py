"""Reads a run's Parquet files for a report, which needs very little of most of them.

The charts need a few small columns of every file. These stay in memory until a page turns to
other runs, so a refresh of `--watch` opens only new files. Texts and tokens are read only for the
rows that the page shows.

A file counts as damaged once a read of it fails. Damage in data that nobody reads goes unnoticed.
"""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import pyarrow
import pyarrow.compute as pc
import pyarrow.parquet
from numpy.typing import NDArray

from rlzoo.rewards.incentives.files import ADDED, READ_ERRORS
from rlzoo.utils import parquet

# The charts use these columns of each file of responses or budgets.
SUMMARY_COLUMNS = (
    *("prompt_id", "verdict", "reward", "advantage", "reused", ADDED),
    *("rollout_step", "budget", "accept_rate"),
)
GIVEN_TOKENS = "given_tokens"
# In place of `GIVEN_TOKENS`, a summary has this column: whether any token of a response is given.
IS_GIVEN = "is_given"
# Long columns are decoded in batches of this many rows, which bounds the memory.
BATCH_ROWS = 64
BUFFER_BYTES = 2**20


class StoredFile:
    """One version of a Parquet file. Its footer and small columns are read at once.

    Attributes:
        is_readable: whether the footer and the small columns could be read.
        damage: the error of the first read that failed, or "" if none has.
        num_tokens: the tokens of all responses, including those that the policy only read.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.damage = ""
        self.columns: list[str] = []
        self.num_rows = 0
        self.num_tokens = 0
        summary = pyarrow.table({})
        try:
            with self._open() as file:
                self.columns = file.schema_arrow.names
                self.num_rows = file.metadata.num_rows
                self.num_tokens = count_tokens(file.metadata)
                summary = read_summary(file)
        except READ_ERRORS as error:
            self._record(error)
        self.is_readable = not self.damage
        self._schema = summary.schema
        # Ids and labels repeat, so they take a fraction of the memory as a dictionary.
        self._summary = [
            column.dictionary_encode() if column.type == pyarrow.string() else column
            for column in summary.combine_chunks().columns
        ]

    @property
    def summary(self) -> pyarrow.Table:
        """The `SUMMARY_COLUMNS` that the file has, and `IS_GIVEN` if it has given tokens."""
        return pyarrow.table(self._summary, names=self._schema.names).cast(self._schema)

    def read(
        self, columns: Iterable[str], rows: NDArray[np.intp] | None = None
    ) -> pyarrow.Table | None:
        """Reads those of `columns` that the file has. Returns None if they are damaged.

        Args:
            rows: the indices of the rows to read, in ascending order. None reads all rows.
        """
        names = [name for name in dict.fromkeys(columns) if name in self.columns]
        try:
            with self._open() as file:
                table = file.read(names) if rows is None else read_rows(file, names, rows)
            table.validate(full=True)
            # Arrow also reads `reward/a.b` if it is asked for `reward/a`.
            return table.select(names)
        except READ_ERRORS as error:
            self._record(error)
            return None

    def _open(self) -> pyarrow.parquet.ParquetFile:
        path = parquet.local_path(self.path)
        return pyarrow.parquet.ParquetFile(path, buffer_size=BUFFER_BYTES, pre_buffer=False)

    def _record(self, error: Exception) -> None:
        self.damage = self.damage or str(error).partition("\n")[0] or type(error).__name__


# Maps the path of each file that has been read to its modification time and size, and its content.
_files: dict[Path, tuple[tuple[int, int], StoredFile]] = {}


def stored_file(path: Path) -> StoredFile:
    """Returns the same object for a path until the file changes, as it may in a resume."""
    path = path.absolute()
    try:
        status = path.stat()
    except FileNotFoundError:
        # A resume has removed the file since it was listed, so it is unreadable.
        return StoredFile(path)
    version = status.st_mtime_ns, status.st_size
    if path not in _files or _files[path][0] != version:
        _files[path] = version, StoredFile(path)
    return _files[path][1]


def forget_other_files(run_dirs: Iterable[Path]) -> None:
    """Frees what has been read of all runs but these."""
    kept = {run_dir.absolute() for run_dir in run_dirs}
    for path in [*_files]:
        if path.parent.parent not in kept:
            _files.pop(path, None)


def numbered_files(folder: Path, kind: str = "step") -> list[tuple[int, StoredFile]]:
    """Lists the readable files KIND_NUMBER.parquet with their numbers, in that order.

    File numbers begin at 0, while the rollout steps in metrics.csv begin at 1.
    """
    matches = ((re.fullmatch(rf"{kind}_(\d+)\.parquet", p.name), p) for p in folder.glob("*"))
    paths = sorted((int(match[1]), path) for match, path in matches if match)
    files = ((number, stored_file(path)) for number, path in paths)
    return [(number, file) for number, file in files if file.is_readable]


def count_tokens(metadata: pyarrow.parquet.FileMetaData) -> int:
    chunks = parquet.column_chunks(metadata)
    return sum(x.num_values for x in chunks if x.path_in_schema.startswith("response_ids."))


def read_summary(file: pyarrow.parquet.ParquetFile) -> pyarrow.Table:
    columns = file.schema_arrow.names
    table = file.read([name for name in SUMMARY_COLUMNS if name in columns], use_threads=False)
    table.validate(full=True)
    if GIVEN_TOKENS in columns:
        is_given = np.zeros(len(table), bool)
        for start, batch in batches(file, [GIVEN_TOKENS]):
            cells = batch[GIVEN_TOKENS]
            indices = pc.list_parent_indices(cells).filter(pc.list_flatten(cells))
            is_given[start + indices.to_numpy()] = True
        table = table.append_column(IS_GIVEN, pyarrow.array(is_given))
    # The metadata of a rollout file holds its training record, which is large.
    return table.replace_schema_metadata(None)


def read_rows(
    file: pyarrow.parquet.ParquetFile, columns: list[str], rows: NDArray[np.intp]
) -> pyarrow.Table:
    """Reads some rows. Parquet can't seek to a row, so the rows before them are decoded too."""
    parts = []
    for start, batch in batches(file, columns):
        stop = start + len(batch)
        parts.append(batch.take(rows[(start <= rows) & (rows < stop)] - start))
        if stop > rows[-1]:
            return pyarrow.Table.from_batches(parts).combine_chunks()
    raise ValueError("The file has fewer rows than its footer says.")


def batches(
    file: pyarrow.parquet.ParquetFile, columns: list[str]
) -> Iterator[tuple[int, pyarrow.RecordBatch]]:
    """Yields a file's rows in batches, each with the index of its first row."""
    start = 0
    for batch in file.iter_batches(BATCH_ROWS, columns=columns, use_threads=False):
        yield start, batch
        start += len(batch)
