"""What must hold after each step, judged by documented files and by the output of commands."""

import hashlib
import json
import math
import os
import re
from dataclasses import dataclass, field
from pathlib import Path

import pandas as pd

import rlzoo
from rlzoo.errors import UserError
from tests.sequences.programs import STEP_RESPONSES, Settings
from tests.sequences.task import true_score

# The places in a run directory that hold weights.
RUN_WEIGHTS = ("policy", "checkpoints/best.ckpt", "checkpoints/last.ckpt")
WEIGHTS = re.compile(r"\.ckpt($|/.*\.pt$)|(policy|adapter)/\w+\.safetensors$")
RESULTS = re.compile(r"summary\.json$|metrics\.csv$|(step|part)_\d+\.parquet$")

# A snapshot maps each file to a hash of its content, and each link to its target.
Snapshot = dict[Path, str]


@dataclass
class Run:
    """What the user has done in a folder, and what `Witness` has seen there."""

    path: Path
    settings: Settings
    num_steps: int = 0
    has_lost_files: bool = False
    # The true score of the weights after each rollout step.
    scores: dict[int, float] = field(default_factory=dict)

    @property
    def checkpoint(self) -> Path | None:
        return max(self.path.glob("checkpoints/step_*.ckpt"), default=None)

    @property
    def saved_step(self) -> int:
        return step_in_name(self.checkpoint) if self.checkpoint else 0

    @property
    def is_saved(self) -> bool:
        return bool(self.checkpoint or self.existing("policy", "adapter", "summary.json"))

    @property
    def best_score(self) -> float | None:
        best = self.path / "checkpoints/best.ckpt"
        return true_score(best) if best.exists() else None

    def existing(self, *names: str) -> list[Path]:
        return [self.path / name for name in names if (self.path / name).exists()]


def step_in_name(path: Path) -> int:
    return int(path.stem.rpartition("_")[2])


def take_snapshot(folder: Path) -> Snapshot:
    snapshot = {}
    for path in folder.rglob("*"):
        if path.is_symlink():
            snapshot[path] = os.readlink(path)
        elif path.is_file() and path.name != ".lock":
            snapshot[path] = hashlib.sha256(path.read_bytes()).hexdigest()
    return snapshot


def weights_and_results(folder: Path) -> Snapshot:
    return {
        path: content
        for path, content in take_snapshot(folder).items()
        if not path.is_symlink() and (WEIGHTS.search(str(path)) or RESULTS.search(str(path)))
    }


def check_unchanged(before: Snapshot, after: Snapshot, except_in: Path | None) -> None:
    changed = {path for path, _ in before.items() ^ after.items()}
    unexpected = sorted(str(path) for path in changed if except_in not in path.parents)
    reason = "outside its folder" if except_in else "although it was refused"
    assert not unexpected, f"The command changed files {reason}: {unexpected}"


def check_kept(files: Snapshot, folder: Path, output: str) -> None:
    """Checks that each file is in its place, or in a folder that the output names."""
    after = take_snapshot(folder)
    lost = sorted(str(path) for path, content in files.items() if content not in after.values())
    assert not lost, f"Weights or results are lost: {lost}"
    for path, content in files.items():
        if after.get(path) != content:
            copies = [copy for copy in after if after[copy] == content]
            names = {name for copy in copies for name in copy.parts} - set(path.parts)
            assert any(name in output for name in names), f"{path} was moved in silence."


@dataclass
class Holdings:
    """What a folder held before a training started in it."""

    files: Snapshot
    was_saved: bool
    saved_step: int
    logged_steps: set[int]
    monitor: str | None
    best_score: float | None

    @classmethod
    def read(cls, run: Run) -> Holdings:
        return cls(
            files=weights_and_results(run.path),
            was_saved=run.is_saved,
            saved_step=run.saved_step,
            logged_steps={step for step in logged_scores(run) if step <= run.saved_step},
            monitor=run.settings.monitor,
            best_score=run.best_score,
        )

    def check_set_aside(self, run: Run, output: str) -> None:
        """Checks a start that did not continue the folder's run.

        It may replace only the logs of a job that has left neither a checkpoint nor a result.
        """
        weights = {path: x for path, x in self.files.items() if WEIGHTS.search(str(path))}
        check_kept(self.files if self.was_saved else weights, run.path, output)

    def check_continued(self, run: Run, output: str) -> None:
        """Checks that a resume kept the history, and the best weights unless it beat them."""
        history = {
            path: content
            for path, content in self.files.items()
            if path.match("part_*") or (path.match("step_*.parquet") and self.is_past(path))
        }
        check_kept(history, run.path, output)
        assert self.logged_steps <= logged_scores(run).keys(), "Rows of metrics.csv are lost."
        if self.best_score is not None and not self.is_best_beaten(run):
            scores = [true_score(path) for path in run.path.rglob("*.ckpt") if path.exists()]
            assert self.best_score in scores, "The best weights are lost."

    def is_past(self, path: Path) -> bool:
        return step_in_name(path) < self.saved_step

    def is_best_beaten(self, run: Run) -> bool:
        if run.settings.monitor != self.monitor or run.best_score is None:
            return False
        return self.monitor != "val/reward" or run.best_score > self.best_score


def check_score(reported: float, expected: float | None, source: object) -> None:
    is_equal = expected is not None and math.isclose(reported, expected, abs_tol=1e-6)
    assert is_equal, f"{source} has the score {reported}, but the weights it names have {expected}."


def logged_scores(run: Run) -> dict[int, float]:
    """Reads the validation score of each trained step from `metrics.csv`."""
    if not run.existing("metrics.csv"):
        return {}
    metrics = pd.read_csv(run.path / "metrics.csv").query("rollout_step > 0")
    return metrics.set_index("rollout_step")["val/reward"].dropna().to_dict()


def check_stored_scores(run: Run) -> None:
    """Checks that checkpoints, metrics and summary are those of the steps that they name."""
    for name in ("step", "weights"):
        for path in run.path.glob(f"checkpoints/{name}_*.ckpt"):
            check_score(true_score(path), run.scores.get(step_in_name(path)), path)
    for step, score in logged_scores(run).items():
        check_score(score, run.scores.get(step), f"Step {step} of {run.path}/metrics.csv")
    for path in run.existing("summary.json"):
        summary = json.loads(path.read_text())
        if "val_reward_last" in summary:
            check_score(summary["val_reward_last"], run.scores.get(summary["rollout_steps"]), path)


def check_table_row(row: pd.Series, run: Run) -> None:
    """Checks that the scores in a run's row are those of its weights, unless they are labelled."""
    if pd.notna(row.get("final")):
        for num_responses in row.reindex(["cost", "responses"]).dropna():
            expected = run.scores.get(num_responses / STEP_RESPONSES)
            check_score(row["final"], expected, f"The table's row of {run.path}")
    latest = [run.checkpoint] if run.checkpoint else run.existing(*RUN_WEIGHTS)
    if latest and has_unlabelled_score(row):
        source = f"The table's evaluation of {run.path}"
        check_score(row["file/reward"], true_score(latest[0]), source)


def has_unlabelled_score(row: pd.Series) -> bool:
    return pd.notna(row.get("file/reward")) and "earlier weights" not in str(row["notes"])


def table_row(folder: Path) -> pd.Series:
    """Returns a folder's row of `rlzoo.compare`, which is empty if the folder is refused."""
    try:
        return rlzoo.compare(folder).iloc[0]
    except UserError:
        return pd.Series()
