"""Reads local Parquet files, whatever characters their paths contain."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow
import pyarrow.parquet


def local_path(path: str | Path) -> Path:
    """Makes a path absolute, since Arrow takes a relative one such as `lr:3/x` for a URI."""
    return Path(path).absolute()


def open_file(path: str | Path) -> pyarrow.parquet.ParquetFile:
    return pyarrow.parquet.ParquetFile(local_path(path))


def read_table(path: str | Path, columns: Sequence[str] | None = None) -> pyarrow.Table:
    return pyarrow.parquet.read_table(local_path(path), columns=columns)


def read_schema(path: str | Path) -> pyarrow.Schema:
    return pyarrow.parquet.read_schema(local_path(path))


def read_metadata(path: str | Path) -> pyarrow.parquet.FileMetaData:
    return pyarrow.parquet.read_metadata(local_path(path))


def column_chunks(
    metadata: pyarrow.parquet.FileMetaData,
) -> Iterator[pyarrow.parquet.ColumnChunkMetaData]:
    """Yields the footer's entry for each column of the first row group, then of the next."""
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        yield from map(group.column, range(group.num_columns))
