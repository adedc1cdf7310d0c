"""Reads selected steps and columns of a run's rollout files into a DataFrame."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Integral
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd
import psutil
import pyarrow

from rlzoo.errors import UserError, one_line
from rlzoo.logs.machine import machine_bytes
from rlzoo.rewards.incentives.files import READ_ERRORS, step_files
from rlzoo.utils import parquet

Steps = int | Iterable[int] | None
# Decoding a file briefly takes this many times the memory of its result.
DECODING_FACTOR = 3


class Column(NamedTuple):
    """What the footer of a file says about one of its columns."""

    is_per_token: bool
    # A lower bound on the memory of the column. A text that repeats is stored only once.
    num_bytes: int


Footers = Mapping[Path, Mapping[str, Column]]


def read_selection(
    run_dir: Path, steps: Steps, columns: str | Iterable[str] | None
) -> pd.DataFrame:
    """Implements `TrainedRun.read_rollouts`."""
    footers = {path: read_footer(path) for path in select_files(run_dir, steps)}
    return read_frames(footers, select_columns(footers, columns))


def read_everything(run_dir: Path) -> pd.DataFrame:
    """Implements `TrainedRun.rollouts`."""
    footers = {path: read_footer(path) for path in select_files(run_dir, None)}
    return read_frames(footers, [*all_columns(footers)])


def select_files(run_dir: Path, steps: Steps) -> list[Path]:
    """Lists the files of the selected steps, in the order of the steps."""
    files = {step - 1: path for step, path in step_files(run_dir).items()}
    if not files:
        raise UserError(
            f"{run_dir} has no rollout files. Set rollouts_every=1 in training to save them."
        )
    if steps is None:
        return [*files.values()]
    # Each saved step has two numbers: its own, and a negative one that counts from the last.
    numbers = {step: step for step in files} | dict(enumerate(files, start=-len(files)))
    if isinstance(steps, range):
        requested = [number for number in numbers if number in steps]
    else:
        requested = step_numbers(steps)
    missing = [number for number in requested if number not in numbers]
    if missing or not requested:
        problem = f"step {missing[0]} was not saved" if missing else "no saved step is selected"
        raise UserError(
            f"steps={steps!r:.60}: {problem}. Choose from the {len(files):,} steps in"
            f" {run_dir / 'rollouts'}, which are numbered from {min(files)} to {max(files)}."
        )
    return [files[step] for step in sorted({numbers[number] for number in requested})]


def step_numbers(steps: Any) -> list[int]:
    numbers = [*steps] if isinstance(steps, Iterable) else [steps]
    if any(isinstance(x, bool) or not isinstance(x, Integral) for x in numbers):
        raise UserError(
            f"steps={steps!r:.60} must be an integer, a list of integers or a range, such as"
            " range(0, 1000, 10)."
        )
    return [*map(int, numbers)]


def select_columns(footers: Footers, columns: str | Iterable[str] | None) -> list[str]:
    available = all_columns(footers)
    if columns is None:
        return [name for name, is_per_token in available.items() if not is_per_token]
    is_one = isinstance(columns, str) or not isinstance(columns, Iterable)
    names: list[Any] = [columns] if is_one else [*columns]
    missing = [name for name in names if not isinstance(name, str) or name not in available]
    if missing or not names:
        problem = f"no selected step has the column {missing[0]!r}" if missing else "it is empty"
        raise UserError(f"columns={columns!r:.60}: {problem}. Choose from: {', '.join(available)}.")
    return [*dict.fromkeys(names)]


def all_columns(footers: Footers) -> dict[str, bool]:
    """Maps each column that any file has to whether it has a value per token."""
    return {name: x.is_per_token for footer in footers.values() for name, x in footer.items()}


def read_footer(path: Path) -> dict[str, Column]:
    with naming_damage(path), parquet.open_file(path) as file:
        fields = [*file.schema_arrow]
        chunks = [*parquet.column_chunks(file.metadata)]
    footer = {}
    for i, field in enumerate(fields):
        # In a rollout file, each column has exactly one chunk in each row group.
        own = chunks[i :: len(fields)]
        is_per_token = pyarrow.types.is_nested(field.type)
        value_type = field.type.field(0).type if is_per_token else field.type
        if pyarrow.types.is_integer(value_type) or pyarrow.types.is_floating(value_type):
            num_bytes = value_type.byte_width * sum(chunk.num_values for chunk in own)
        else:
            num_bytes = sum(chunk.total_uncompressed_size for chunk in own)
        footer[field.name] = Column(is_per_token, num_bytes)
    return footer


def read_frames(footers: Footers, columns: Sequence[str]) -> pd.DataFrame:
    """Reads and joins the files. Cells are missing where a file lacks a column.

    Raises:
        UserError: the result can't fit in memory. The footers give only a lower bound on its size,
            so this is checked again before each file.
    """
    sizes = {path: selected_bytes(footer, columns) for path, footer in footers.items()}
    limit = machine_bytes()
    frames = list[pd.DataFrame]()
    unread = sum(sizes.values())
    free_at_first = free_bytes(limit)
    for path, footer in footers.items():
        needed = unread + (DECODING_FACTOR - 1) * sizes[path]
        free = free_bytes(limit)
        if needed > free:
            # A notebook keeps the traceback of the last error, and with it this list.
            frames.clear()
            raise too_large(len(footers), needed + free_at_first - free, free_at_first)
        with naming_damage(path), parquet.open_file(path) as file:
            table = file.read([name for name in columns if name in footer])
            table.validate(full=True)
        frames.append(table.to_pandas())
        unread -= sizes[path]
    return pd.concat(frames, ignore_index=True)[[*columns]]


def selected_bytes(footer: Mapping[str, Column], columns: Collection[str]) -> int:
    return sum(column.num_bytes for name, column in footer.items() if name in columns)


def free_bytes(limit: int) -> int:
    """Returns the memory that this process can still use, if its container or job has `limit`."""
    below_limit = max(0, limit - psutil.Process().memory_info().rss)
    return min(psutil.virtual_memory().available, below_limit)


def too_large(num_steps: int, needed: int, free: int) -> UserError:
    return UserError(
        f"The rollouts of {num_steps:,} steps need at least {needed / 1e9:,.1f} GB of memory, but"
        f" only {free / 1e9:,.1f} GB is free. Select fewer steps or columns with read_rollouts,"
        ' such as run.read_rollouts(steps=-1) or run.read_rollouts(columns=["reward", "length"]).'
    )


@contextmanager
def naming_damage(path: Path) -> Iterator[None]:
    try:
        yield
    except MemoryError:
        # Arrow's MemoryError is one of `READ_ERRORS` too, but says nothing about the file.
        raise
    except READ_ERRORS as error:
        raise UserError(
            f"{path} cannot be read: {one_line(error).rstrip('.')}. Copy the file again, or select"
            " other steps with run.read_rollouts(steps=...)."
        ) from error
