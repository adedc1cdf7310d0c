"""Reads the scores of an evaluation's responses. Imports no PyTorch, which takes seconds."""

import json
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.parquet as pq

from rlzoo.errors import UserError
from rlzoo.logs.scores import scored_mean

CURRENT = "_asked.json"  # ids of the current questions; the folder may have others


class Scores(NamedTuple):
    """The scores of a model on a suite."""

    by_question: dict[str, dict[str, float]]  # `reward`; with verdicts also `avg` and `pass`
    k: int  # responses to each question


def suite_folder(run_dir: Path, suite: str) -> Path:
    """The folder of its responses; readers of parquet turn the name into a column `suite`."""
    return run_dir / "responses" / f"suite={suite}"


def evaluated_suites(run_dir: Path) -> list[str]:
    """The suites with responses in an evaluation."""
    names = [path.name for path in sorted((run_dir / "responses").glob("suite=*"))]
    if not names:
        raise UserError(
            f"{run_dir} has no evaluation (responses/suite=NAME). Set the run_dir that"
            " rlzoo evaluate wrote to."
        )
    return [name.removeprefix("suite=") for name in names]


def response_files(folder: Path) -> list[Path]:
    return sorted(folder.glob("part_*.parquet"))


def read_columns(folder: Path, *columns: str, optional: Sequence[str] = ()) -> pyarrow.Table:
    """These columns of all responses of a folder, and the optional ones that any file has."""
    tables = []
    for path in response_files(folder):
        try:
            present = [name for name in optional if name in pq.read_schema(path).names]
            tables.append(pq.read_table(path, columns=[*columns, *present]))
        except (pyarrow.ArrowException, KeyError, OSError) as error:
            raise UserError(
                f"{path} cannot be read ({error}). Remove it, and run the command again: only its"
                " responses are generated again."
            ) from error
    if not tables:
        return pyarrow.table({name: [] for name in columns})
    return pyarrow.concat_tables(tables, promote_options="default")


def read_scores(folder: Path, k: int | None = None) -> Scores:
    """Scores of the current questions, by their first k responses; None: all that each has."""
    table = read_columns(folder, "prompt_id", "verdict", "reward")
    if (folder / CURRENT).exists():
        current = {*json.loads((folder / CURRENT).read_text())}
        table = table.filter(pyarrow.array([x in current for x in table["prompt_id"].to_pylist()]))
    if not len(table):
        raise UserError(f"{folder} has no responses to evaluate.")
    groups = dict[str, list[dict[str, Any]]]()
    for row in table.to_pylist():
        groups.setdefault(row["prompt_id"], []).append(row)
    k = k or min(map(len, groups.values()))
    scores = {"reward": {id_: question_reward(rows[:k]) for id_, rows in groups.items()}}
    if all(table["verdict"].to_pylist()):
        correct = {id_: [x["verdict"] == "right" for x in rows[:k]] for id_, rows in groups.items()}
        scores["avg"] = {id_: fmean(values) for id_, values in correct.items()}
        scores["pass"] = {id_: float(any(values)) for id_, values in correct.items()}
    return Scores(scores, k)


def question_reward(rows: Sequence[dict[str, Any]]) -> float:
    """The `scored_mean` of the responses to a question."""
    unscored = np.array([row["verdict"] == "unverifiable" for row in rows])
    return scored_mean(np.array([row["reward"] for row in rows], float), unscored)
