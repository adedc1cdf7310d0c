"""Runs rows through the stages of a curation, and reports why each stage removed rows.

The result of each stage is saved. If the command is killed and run again, it reads the saved
results instead of repeating those stages, and ends with the same rows. A result records a digest of
its input, and a stage runs again if the data or an earlier stage gives it another one.
"""

import hashlib
import json
import logging
import random
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.parquet
from datasets import Dataset, concatenate_datasets
from numpy.typing import NDArray

from rlzoo.cli.curate.stage import Sifted, Stage, short
from rlzoo.errors import UserError
from rlzoo.evaluation.tables import markdown_table
from rlzoo.migration.records import NOT_COMPARABLE, migrated_stage
from rlzoo.records.comparison import compare, summary, with_action
from rlzoo.records.effects import REFUSE, WARN, Caller
from rlzoo.records.record import Record
from rlzoo.utils import parquet
from rlzoo.utils.atomic_files import atomic_write

log = logging.getLogger(__name__)

# The name of the column that holds the row index. It is the first column of a curation stage's
# result file.
ROW = "place"
# The name of the second column in a curation stage's result file. The column holds the reason for
# removing each row, or null if the row was kept.
WHY = "why"
# The report shows this many removed rows for each stage.
NUM_EXAMPLES = 5


class StageResult(NamedTuple):
    """The saved result of a stage."""

    name: str
    # Has one row for each of the stage's input rows. Its columns are the row index (ROW), the
    # reason for removal (WHY), and any columns that the stage added.
    table: pyarrow.Table
    seconds: float

    @property
    def reasons(self) -> Counter[str]:
        """Counts the removed rows by reason. A reason is cut off at its first colon."""
        return Counter(
            why.partition(":")[0] for why in self.table[WHY].to_pylist() if why is not None
        )


def run_stages(
    rows: Dataset,
    stages: Mapping[str, Stage],
    folder: Path,
    records: Mapping[str, Record] | None = None,
    reserved: Collection[str] = (),
    source: str = "",
) -> tuple[Dataset, list[StageResult]]:
    """Runs the rows through each stage in order, reusing the saved results of an earlier attempt.

    Args:
        rows: the rows to curate, with the columns that `Stage` describes.
        stages: the stages by name, in the order in which they run.
        folder: the folder in which each stage's result is saved.
        records: each stage's current settings, with hashes of the code and files that they refer
            to, by stage name. A saved result that a change to these invalidates is an error.
        reserved: names that a stage may not give to a new column, in addition to the columns of
            `rows`.
        source: a digest of `rows`.

    Returns:
        The remaining rows with the columns that stages added, and the result of each stage.

    Raises:
        UserError: a stage removes all rows or adds a column whose name is taken, or the folder
            contains results of other stages.
    """
    records = {name: Record() for name in stages} | dict(records or {})
    files = {name: folder / f"{i:02d}_{name}.parquet" for i, name in enumerate(stages, start=1)}
    check_folder(folder, {path: (name, records[name]) for name, path in files.items()})
    indices = np.arange(len(rows))
    results: list[StageResult] = []
    inputs = hashlib.blake2b(source.encode(), digest_size=16)
    for name, path in files.items():
        taken = {*rows.column_names, *reserved, ROW, WHY}
        if not is_result_of(path, indices, inputs.hexdigest()):
            if path.exists():
                log.info(f"Rerunning stage {name!r} because its input rows have changed.")
            started = time.perf_counter()
            returned = stages[name](rows.select(indices))
            result = returned if isinstance(returned, Sifted) else Sifted(returned)
            result = result._replace(why=read_reasons(name, result.why, len(indices)))
            if None not in result.why:
                reasons = Counter(str(why).partition(":")[0] for why in result.why).most_common(3)
                counts = ", ".join(f"{count:,} {reason!r}" for reason, count in reasons)
                raise UserError(
                    f"The stage {name!r} removed all {len(indices):,} rows: {counts}. Check the"
                    f" settings under data and curate.{name}, or remove the stage: ~curate.{name}."
                )
            check_new_columns(name, result.columns, taken)
            seconds = time.perf_counter() - started
            write_result(path, indices, result, records[name], inputs.hexdigest(), seconds)
        table = parquet.read_table(path)
        # The names of the new columns are checked again here, since the stage's result may have
        # been loaded from an earlier attempt.
        check_new_columns(name, table.column_names[2:], taken)
        results.append(StageResult(name, table, read_metadata(path)["seconds"]))
        for column in table.column_names[2:]:
            rows = add_column(rows, column, indices, table[column])
            inputs.update(ascii((column, table[column].to_pylist())).encode())
        indices = indices[table[WHY].is_null().to_numpy()]
    return rows.select(indices), results


def read_reasons(stage: str, why: Iterable[object], num_rows: int) -> list[str | None]:
    """Checks the reasons that a stage has returned. A missing value of pandas counts as None."""
    values = list(why) if isinstance(why, Iterable) else []
    if len(values) == num_rows:
        with suppress(pyarrow.ArrowException):
            return list(pyarrow.array(values, pyarrow.string(), from_pandas=True).to_pylist())
    raise UserError(
        f"The stage {stage!r} must return a value for each of its {num_rows:,} rows: the reason to"
        f" remove it as text, or None to keep it. It returned {short(repr(why))}."
    )


def is_result_of(path: Path, indices: NDArray[np.int64], inputs: str) -> bool:
    """Returns whether a stage has saved a result for these rows.

    Args:
        inputs: a digest of the source and of the columns that earlier stages have added.
    """
    if not path.exists() or migrated_stage(read_metadata(path), inputs)["inputs"] != inputs:
        return False
    stored = parquet.read_table(path, columns=[ROW])[ROW]
    return np.array_equal(stored.to_numpy(), indices)


def check_new_columns(stage: str, columns: Collection[str], taken: set[str]) -> None:
    if existing := taken.intersection(columns):
        raise UserError(
            f"The stage {stage!r} adds the column {min(existing)!r}, but a column with that name "
            f"already exists. Rename the new column in the settings of curate.{stage}."
        )


def check_folder(folder: Path, expected: Mapping[Path, tuple[str, Record]]) -> None:
    """Raises a UserError if `folder` holds results of other curation stages or settings."""
    folder.mkdir(parents=True, exist_ok=True)
    for path in sorted(folder.glob("*.parquet")):
        if path not in expected:
            difference = (
                f"it has stage {path.stem.partition('_')[2]!r} at position {int(path.stem[:2])}"
            )
        else:
            difference = refused_changes(path, *expected[path])
        if difference:
            raise UserError(
                f"run_dir={folder.parent} contains results from a different curation: "
                f"{difference}. Use a different run_dir, or delete {path.name} and the later "
                f"files in {folder} to run these stages again."
            )


def refused_changes(path: Path, name: str, now: Record) -> str:
    """Describes the changes, if any, that invalidate a curation stage's saved result.

    A changed constructor default, which no setting states, is only logged as a warning.
    """
    if (stored := migrated_stage(read_metadata(path))["record"]) is None:
        return NOT_COMPARABLE
    differences = compare(Record.from_dict(stored), now)
    if doubtful := with_action(differences, Caller.STORED_RESULT, WARN):
        log.warning(f"{path} was created with different defaults: {summary(doubtful)}.")
    return summary(with_action(differences, Caller.STORED_RESULT, REFUSE))


def write_result(
    path: Path,
    indices: NDArray[np.int64],
    result: Sifted,
    record: Record,
    inputs: str,
    seconds: float,
) -> None:
    """Writes the result of a stage atomically."""
    columns = {ROW: indices, WHY: pyarrow.array(result.why, pyarrow.string()), **result.columns}
    metadata = json.dumps(
        {"record": record.to_dict(), "inputs": inputs, "seconds": round(seconds, 3)}
    )
    table = pyarrow.table(columns).replace_schema_metadata({"about": metadata})
    with atomic_write(path) as partial:
        pyarrow.parquet.write_table(table, partial)


def read_metadata(path: Path) -> dict[str, Any]:
    """Returns the metadata of a stage's result file: the stage's settings and its duration."""
    metadata = parquet.read_schema(path).metadata[b"about"]
    return json.loads(metadata)  # type: ignore[no-any-return]


def add_column(
    rows: Dataset, name: str, indices: NDArray[np.int64], values: pyarrow.ChunkedArray
) -> Dataset:
    """Returns `rows` with a new column that holds `values` at `indices`, and null elsewhere."""
    positions = np.full(len(rows), -1)
    positions[indices] = np.arange(len(indices))
    column = values.combine_chunks().take(pyarrow.array(positions, mask=positions < 0))
    return concatenate_datasets([rows, Dataset(pyarrow.table({name: column}))], axis=1)


def summary_table(results: Sequence[StageResult]) -> str:
    """Returns a Markdown table with the number of rows before and after each stage."""
    lines = [["stage", "rows", "removed", "left", "seconds"]]
    for name, table, seconds in results:
        rows = len(table)
        removed = len(table) - table[WHY].null_count
        lines.append([name, f"{rows:,}", f"{removed:,}", f"{rows - removed:,}", f"{seconds:.1f}"])
    return markdown_table(lines)


def report(rows: Dataset, results: Sequence[StageResult], head: Mapping[str, object]) -> str:
    """Returns the curation report as Markdown.

    Args:
        rows: all rows of the source.
        head: the facts to list above the table, by name.
    """
    lines = ["# Curation", "", *(f"- {name}: {value}" for name, value in head.items()), ""]
    lines.append(summary_table(results))
    for result in results:
        reasons = [f"- {count:,} {reason}" for reason, count in result.reasons.most_common()]
        lines += ["", f"## {result.name}", "", *(reasons or ["Removed nothing."])]
        if reasons:
            examples = [[short(x, 160) for x in pair] for pair in removed_examples(rows, result)]
            lines += ["", markdown_table([["removed, for example", "why"], *examples], 2)]
    return "\n".join(lines) + "\n"


def removed_examples(rows: Dataset, result: StageResult) -> list[tuple[str, str]]:
    """Returns (question, reason) for a few rows that a stage removed.

    Rows with different reasons come first. The choice is seeded, so it is always the same.
    """
    why = result.table[WHY].to_pylist()
    removed = [i for i, reason in enumerate(why) if reason is not None]
    random.Random(0).shuffle(removed)
    one_of_each = {why[i].partition(":")[0]: i for i in reversed(removed)}
    chosen = list(dict.fromkeys([*one_of_each.values(), *removed]))[:NUM_EXAMPLES]
    indices = result.table[ROW].take(chosen).to_pylist()
    return [(rows[row]["question"], why[i]) for row, i in zip(indices, chosen, strict=True)]
