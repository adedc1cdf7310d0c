"""Reads the scores of an evaluation's responses, without the slow import of PyTorch."""

import math
from collections import Counter
from collections.abc import Collection, Container, Iterable, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow

from rlzoo.errors import UserError
from rlzoo.logs.scores import scored_mean
from rlzoo.migration.evaluations import unlisted_questions
from rlzoo.utils import parquet
from rlzoo.utils.input_limits import load_json_file

# This file lists the ids of the benchmark's current questions. The folder may also have responses
# to other questions.
CURRENT = "_asked.json"
# This file stores the `QuestionLabels` of a benchmark.
LABELS = "_labels.json"
# An evaluation writes its metrics to this file, after all its responses.
FIGURES = "figures.json"
# A response is ungraded if either of these optional columns is set.
FAILURES = ("ungraded", "environment_error")


class Scores(NamedTuple):
    """The scores of a model on a benchmark."""

    # The scores as {kind: {question id: value}}. The kind "reward" is always present. "avg" (avg@k)
    # and "pass" (pass@k) are present if responses are graded for correctness. "unscored" is the
    # share of responses that the scores leave out; it is present only if there are such responses.
    by_question: dict[str, dict[str, float]]
    k: int  # the number of responses to each question


class QuestionLabels(NamedTuple):
    """The ids of the questions that a benchmark's main score leaves out, by the reason.

    Attributes:
        trained: the questions that are in the model's training data.
        unreadable: the questions whose reference answer the reward cannot read.
        voted: the questions without a reference answer, which a majority vote has graded.
    """

    trained: Collection[str] = ()
    unreadable: Collection[str] = ()
    voted: Collection[str] = ()

    def with_reference(self, ids: Iterable[str]) -> list[str]:
        return without(ids, [*self.unreadable, *self.voted])

    def has_only_votes(self, ids: Iterable[str]) -> bool:
        return {*ids} <= {*self.voted}


def without(ids: Iterable[str], excluded: Iterable[str]) -> list[str]:
    """Removes some question ids, unless none would be left."""
    ids, excluded = [*ids], {*excluded}
    return [id_ for id_ in ids if id_ not in excluded] or ids


def read_labels(folder: Path) -> QuestionLabels:
    file = folder / LABELS
    return QuestionLabels(**load_json_file(file)) if file.exists() else QuestionLabels()


class ResponseRange(NamedTuple):
    """A range of consecutive responses to one question within a file."""

    prompt_id: str
    row: int  # the row of the first response in the file
    first: int  # the index of the first response among all responses to the question
    size: int


class Ungraded(NamedTuple):
    # The position of the ungraded response in its file, as a range of size 1.
    response: ResponseRange
    # The position of the whole group in which the response was scored: its question's adjacent rows
    # in the file.
    group: ResponseRange


def suite_folder(run_dir: Path, suite: str) -> Path:
    """Returns the folder of a benchmark's responses.

    Parquet readers turn its name, `suite=NAME`, into a column `suite`.
    """
    return run_dir / "responses" / f"suite={suite}"


def stored_suites(run_dir: Path) -> list[str]:
    """Returns the names of the benchmarks that an evaluation has begun, finished or not."""
    folders = sorted((run_dir / "responses").glob("suite=*"))
    return [folder.name.removeprefix("suite=") for folder in folders]


def evaluated_suites(run_dir: Path) -> list[str]:
    """Works like `stored_suites`, but raises a UserError if the folder has no evaluation."""
    names = stored_suites(run_dir)
    if not names:
        raise UserError(
            f"{run_dir} has no evaluation (responses/suite=NAME). Set the run_dir that"
            " rlzoo evaluate wrote to."
        )
    return names


def read_figures(run_dir: Path) -> dict[str, Any]:
    """Reads the metrics of each suite, or returns {} if the evaluation has written none."""
    file = run_dir / FIGURES
    return dict(load_json_file(file)) if file.exists() else {}


def is_finished(run_dir: Path, suite: str, k: int | None = None) -> bool:
    """Returns whether every question of a suite has k responses, or any if `k` is None."""
    folder = suite_folder(run_dir, suite)
    counts = Counter(read_columns(folder, "prompt_id")["prompt_id"].to_pylist())
    if (folder / CURRENT).exists():
        ids = load_json_file(folder / CURRENT)
    else:
        ids = unlisted_questions(counts, has_figures=suite in read_figures(run_dir))
    return bool(ids) and all(counts[id_] >= (k or 1) for id_ in ids)


def response_files(folder: Path) -> list[Path]:
    return sorted(folder.glob("part_*.parquet"))


def read_columns(folder: Path, *columns: str, optional: Sequence[str] = ()) -> pyarrow.Table:
    """Reads the given columns from all response files in a folder.

    An `optional` column is included if at least one file has it.
    """
    tables = []
    for path in response_files(folder):
        try:
            present = [name for name in optional if name in parquet.read_schema(path).names]
            tables.append(parquet.read_table(path, columns=[*columns, *present]))
        except (pyarrow.ArrowException, KeyError, OSError) as error:
            raise UserError(
                f"{path} cannot be read ({error}). Delete it and run the command again. Only the "
                "responses in that file will be regenerated."
            ) from error
    if not tables:
        return pyarrow.table({name: [] for name in columns})
    return pyarrow.concat_tables(tables, promote_options="default")


def read_graded(folder: Path, *columns: str) -> pyarrow.Table:
    """Reads columns like `read_columns`, and adds the boolean column `ungraded`.

    A response is ungraded if something other than the policy failed, such as a judge.
    """
    table = read_columns(folder, *columns, optional=FAILURES)
    ungraded = np.zeros(len(table), bool)
    for name in {*FAILURES} & {*table.column_names}:
        ungraded |= np.array([x not in (None, False) for x in table[name].to_pylist()], bool)
    return table.select(columns).append_column("ungraded", pyarrow.array(ungraded))


def find_ungraded(folder: Path, ids: Container[str], k: int) -> dict[Path, list[Ungraded]]:
    """Finds the ungraded responses in a folder, and groups them by file.

    Only the first k responses to each question in `ids` are considered.
    """
    rows = iter(read_graded(folder, "prompt_id").to_pylist())
    # For each question, the number of its responses that have been read so far.
    earlier = Counter[str]()
    ungraded: dict[Path, list[Ungraded]] = {}
    for path in response_files(folder):
        in_file = enumerate(islice(rows, parquet.read_metadata(path).num_rows))
        for id_, members in groupby(in_file, lambda item: item[1]["prompt_id"]):
            flags = {row: cells["ungraded"] for row, cells in members}
            group = ResponseRange(id_, min(flags), earlier[id_], len(flags))
            earlier[id_] += len(flags)
            for index, row in enumerate(flags, group.first):
                if flags[row] and index < k and id_ in ids:
                    ungraded.setdefault(path, []).append(
                        Ungraded(ResponseRange(id_, row, index, 1), group)
                    )
    return ungraded


def read_scores(folder: Path, k: int | None = None) -> Scores:
    """Reads a benchmark's scores, using the first k responses to each current question.

    If `k` is None, it is the smallest number of responses that any question has. Questions without
    a usable reference answer are left out.
    """
    table = read_graded(folder, "prompt_id", "verdict", "reward")
    if (folder / CURRENT).exists():
        current = {*load_json_file(folder / CURRENT)}
        is_current = [x in current for x in table["prompt_id"].to_pylist()]
        table = table.filter(pyarrow.array(is_current, pyarrow.bool_()))
    if not len(table):
        raise UserError(f"{folder} has no responses to evaluate.")
    groups = dict[str, list[dict[str, Any]]]()
    for row in table.to_pylist():
        groups.setdefault(row["prompt_id"], []).append(row)
    k = k or min(map(len, groups.values()))
    labels = read_labels(folder)
    has_verdicts = all(table["verdict"].to_pylist()) and not labels.has_only_votes(groups)
    scores = dict[str, dict[str, float]]()
    for id_ in labels.with_reference(groups):
        for kind, score in scores_of_question(groups[id_][:k], has_verdicts).items():
            scores.setdefault(kind, {})[id_] = score
    if not any(scores["unscored"].values()):
        del scores["unscored"]
    return Scores(scores, k)


def scores_of_question(rows: Sequence[dict[str, Any]], has_verdicts: bool) -> dict[str, float]:
    """Computes one question's scores, such as its mean reward and its accuracy.

    `Scores` lists the kinds of scores. A mean is NaN if no response was scored.
    """
    unverifiable = np.array([row["verdict"] == "unverifiable" for row in rows])
    reward = scored_mean(np.array([row["reward"] for row in rows], float), unverifiable)
    if not has_verdicts:
        return {"reward": reward, "unscored": float(unverifiable.mean())}
    ungraded = np.array([row["ungraded"] for row in rows])
    avg = scored_mean(np.array([row["verdict"] == "right" for row in rows], float), ungraded)
    passed = avg if math.isnan(avg) else float(avg > 0)
    return {"reward": reward, "avg": avg, "pass": passed, "unscored": float(ungraded.mean())}
