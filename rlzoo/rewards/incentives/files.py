"""Reads a sample of groups from the rollout files of a run."""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray

from rlzoo.errors import UserError
from rlzoo.rewards.incentives.sample import (
    CHARACTERS_PER_TOKEN,
    Group,
    Response,
    choose_groups,
    has_failed,
    without_end_token,
)
from rlzoo.utils import parquet

# At most this many rollout files, one per step, are read.
MAX_STEPS = 32
# The name of the column that flags responses added by the algorithm's `extend_rollouts`; see
# `Rollouts.is_added`.
ADDED = "added"
REQUIRED = ("prompt_id", "question", "response", "reward", "verdict", "length", "truncated")
OPTIONAL = ("advantage", "tool_calls", "turns", "aborted_by", ADDED)
# The prefix of the columns that hold each reward function's scores.
PART = "reward/"
# The key in a rollout file's metadata that stores `Rollouts.drop_truncated` as JSON.
DROP_TRUNCATED = b"drop_truncated"
# Reading a damaged Parquet file raises one of these errors.
READ_ERRORS = (OSError, ValueError, TypeError, KeyError, pyarrow.ArrowException)


class RunSample(NamedTuple):
    groups: list[Group]
    num_steps: int  # the number of rollout steps that have a file
    unreadable: list[str]  # names of the files that could not be read


def step_files(run_dir: Path) -> dict[int, Path]:
    """Returns a run's rollout files in order, keyed by their step number in metrics.csv."""
    paths = (run_dir / "rollouts").glob("step_*.parquet")
    matches = ((re.fullmatch(r"step_(\d+)", path.stem), path) for path in paths)
    return dict(sorted((int(match[1]) + 1, path) for match, path in matches if match))


def own_mask(table: pyarrow.Table) -> NDArray[np.bool_]:
    """Returns an [N] mask that is False for responses added by the `extend_rollouts` hook."""
    if ADDED not in table.column_names:
        return np.ones(len(table), bool)
    return ~np.asarray(table[ADDED].to_numpy(), bool)


def spread(count: int) -> list[int]:
    """Picks at most MAX_STEPS indices from `range(count)`, including the first and the last.

    Early indices are picked more densely, since a behaviour stops varying once all responses have
    it.
    """
    num_chosen = min(count, MAX_STEPS)
    skipped = (count - num_chosen) * np.linspace(0, 1, num_chosen) ** 2
    return [i + round(x) for i, x in enumerate(skipped.tolist())]


def read_sample(run_dir: Path, drops_truncated: bool = False) -> RunSample:
    """Reads a sample of groups from rollout files across the whole run.

    Args:
        drops_truncated: whether the run excluded truncated responses from training. It is used for
            files that do not record this themselves.

    Raises:
        UserError: the folder has no rollout files.
    """
    files = [*step_files(run_dir).items()]
    if not files:
        raise UserError(
            f"{run_dir} has no rollouts/step_*.parquet. Pass the directory of a run that has"
            " finished a rollout step, with callbacks.rollout_log.rollouts_every above 0."
        )
    chosen = [files[i] for i in spread(len(files))]
    sample = RunSample([], len(files), [])
    for step, path in chosen:
        try:
            sample.groups.extend(read_groups(path, step, 1 / len(chosen), drops_truncated))
        except READ_ERRORS:
            sample.unreadable.append(path.name)
    return sample


def sample_columns(names: Sequence[str]) -> list[str]:
    """Lists the columns that are read from a file with the columns `names`."""
    return [*REQUIRED, *(x for x in names if x in OPTIONAL or x.startswith(PART))]


def read_groups(path: Path, step: int, share: float, drops_truncated: bool) -> list[Group]:
    """Reads a sample of response groups, picked by `choose_groups`, from one rollout file.

    Columns with a value for each token are not read.
    """
    with parquet.open_file(path) as file:
        names = sample_columns(file.schema_arrow.names)
        table = file.read(names).select(names)
        metadata = file.schema_arrow.metadata or {}
    if DROP_TRUNCATED in metadata:
        drops_truncated = json.loads(metadata[DROP_TRUNCATED])
    parts = [name for name in names if name.startswith(PART)]
    is_counted = np.array([x != "unverifiable" for x in table["verdict"].to_pylist()], bool)
    is_counted &= own_mask(table)
    is_counted &= ~has_failed({name: table[name].to_numpy() for name in parts}, len(table))
    # Leave out aborted episodes, which get the step's lowest reward whatever their text is.
    if "aborted_by" in names:
        is_counted &= table["aborted_by"].is_null().to_numpy()
    if drops_truncated:
        is_counted &= ~table["truncated"].to_numpy()
    group_ids = table["prompt_id"].combine_chunks().dictionary_encode().indices.to_numpy()
    estimates = pc.utf8_length(table["response"]).to_numpy() // CHARACTERS_PER_TOKEN
    # `length` counts only generated tokens, while the response text also includes tool results. Use
    # the token count estimated from the text if that is larger.
    sizes = np.maximum(table["length"].to_numpy(), estimates)
    groups = choose_groups(group_ids, sizes, is_counted, share)
    return [[to_response(x, step, parts) for x in table.take(rows).to_pylist()] for rows in groups]


def to_response(row: Mapping[str, Any], step: int, parts: Sequence[str]) -> Response:
    return Response(
        step=step,
        question=row["question"],
        text=without_end_token(row["response"]),
        length=row["length"],
        truncated=row["truncated"],
        tool_calls=row.get("tool_calls") or 0,
        correct=row["verdict"] == "right" if row["verdict"] else None,
        reward=row["reward"],
        advantage=row.get("advantage", row["reward"]),
        parts={name.removeprefix(PART): row[name] for name in parts},
        turns=len(json.loads(row.get("turns") or "[]")) or 1,
    )
