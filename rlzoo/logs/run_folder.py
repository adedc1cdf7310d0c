"""Says what a run directory holds, and moves a run's files out of the way of another run.

Trained weights and results are replaced only by their own continuation. Every way to start asks
`folder_content` first. This module avoids slow imports.
"""

import enum
import logging
import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.utils.own_files import is_own, move_into, move_own, next_earlier_name, remove_own

log = logging.getLogger(__name__)

# The main files and folders that a run writes. Not listed are its logs, its lock file, the files of
# experiment trackers, and the files that a resume adds.
FILES = (
    "config.yaml",
    "environment.json",
    "forecast.json",
    "out_of_memory.json",
    "metrics.csv",
    "ledger.csv",
    "ranks.csv",
    "status.json",
    "summary.json",
    "warnings.jsonl",
    "question_keys.npy",
    "learning.png",
    "objective.png",
    "report.html",
)
FOLDERS = ("checkpoints", "rollouts", "validation", "budgets", "policy", "adapter")
RESULTS = ("policy", "adapter", "summary.json")
TRACKER_FILES = ("wandb.json", "mlflow.json")
# A run adds to these files and folders after each rollout step.
HISTORY = ("metrics.csv", "ledger.csv", "ranks.csv", "rollouts", "validation", "budgets")
# `rlzoo.train` saves the data and models that it gets as objects in this subfolder.
INPUTS = "inputs"
# Matches the numbered file names of checkpoints from which a run can resume.
SAVED = re.compile(r"step_\d{6,}\.ckpt")
# Matches the numbered file names of checkpoints that contain only weights.
BEST = re.compile(r"weights_\d{6,}\.ckpt")


class Content(enum.Enum):
    """What rlzoo has written to a folder."""

    # The folder has at most the settings and the log of a start that failed.
    NOTHING = enum.auto()
    # A run has left metrics, responses or best weights, but neither a checkpoint nor its results.
    UNSAVED_RUN = enum.auto()
    # A run has a checkpoint from which it can continue.
    RESUMABLE_RUN = enum.auto()
    # A run has left its policy or its summary, but no checkpoint.
    RESULTS = enum.auto()
    EVALUATION = enum.auto()


def folder_content(run_dir: Path) -> Content:
    checkpoints = run_dir / "checkpoints"
    if is_own(run_dir, "responses"):
        return Content.EVALUATION
    if (checkpoints / "last.ckpt").exists() or numbered_files(checkpoints, SAVED):
        return Content.RESUMABLE_RUN
    if own_names(run_dir, RESULTS):
        return Content.RESULTS
    if own_names(run_dir, HISTORY) or checkpoint_files(checkpoints):
        return Content.UNSAVED_RUN
    return Content.NOTHING


def refuse_evaluation(run_dir: Path) -> None:
    if folder_content(run_dir) is Content.EVALUATION:
        raise UserError(
            f"run_dir={run_dir} already contains an evaluation. Choose another run_dir."
        )


def own_names(run_dir: Path, names: Iterable[str]) -> list[str]:
    return [name for name in names if is_own(run_dir, name)]


def run_files(run_dir: Path) -> list[str]:
    """Returns the names of the files and folders of a run, without its checkpoints and logs."""
    resumes = sorted(path.name for path in run_dir.glob("*.resume-*"))
    names = [name for name in (*FILES, *FOLDERS, *resumes) if name != "checkpoints"]
    return own_names(run_dir, names)


def named_checkpoints(ckpt_path: str, run_dir: Path) -> Path | None:
    """Returns the `checkpoints/` folder that `ckpt_path` stands for; None if it is a checkpoint."""
    path = Path(ckpt_path).expanduser()
    if ckpt_path in ("last", "auto") or (ckpt_path == "best" and not path.exists()):
        return run_dir / "checkpoints"
    return path / "checkpoints" if (path / "checkpoints").is_dir() else None


def checkpoint_files(folder: Path) -> list[Path]:
    """Returns the files in `checkpoints/` that a run would replace or remove."""
    return sorted(path for path in folder.glob("*") if is_checkpoint_name(path.name))


def is_checkpoint_name(name: str) -> bool:
    return name in ("last.ckpt", "best.ckpt") or any(x.fullmatch(name) for x in (SAVED, BEST))


def numbered_files(folder: Path, pattern: re.Pattern[str]) -> list[Path]:
    """Returns the files in `checkpoints/` that match `SAVED` or `BEST`, sorted by step."""
    return sorted((path for path in folder.glob("*") if pattern.fullmatch(path.name)), key=step_of)


def step_of(numbered_file: Path) -> int:
    return int(numbered_file.stem.rpartition("_")[2])


def refuse_moved_inputs(run_dir: Path, moved: Iterable[Path], inputs: Iterable[str | None]) -> None:
    """Raises a UserError if a new run reads one of the files that it would move aside."""
    resolved = [path.resolve() for path in moved]
    for name in filter(None, inputs):
        path = Path(name).expanduser().resolve()
        if any(path.is_relative_to(other) or other == path / "rollouts" for other in resolved):
            raise UserError(
                f"run_dir={run_dir} already contains a run, and the new run reads {name} from it."
                " Choose another run_dir."
            )


def set_run_aside(
    run_dir: Path, other_names: Iterable[str] = (), keep: Collection[str] = ()
) -> None:
    """Makes room for a run that does not continue the one in a folder.

    Files move to `earlier_N/`. Checkpoints move to `checkpoints/earlier_N/`, since their folder may
    be a link to a larger disk.

    Args:
        other_names: further files to move, if rlzoo wrote them.
        keep: the files that the new run takes over.
    """
    names = [*run_files(run_dir), *own_names(run_dir, other_names)]
    names = [name for name in names if name not in keep]
    if folder_content(run_dir) is Content.NOTHING:
        # `config.yaml` stays until the new one is written, since the command may have read it.
        for name in {*names} - {"config.yaml"}:
            remove_own(run_dir, name)
        return
    folder = run_dir / "checkpoints"
    earlier = next_earlier_name(run_dir, folder)
    # The checkpoints move first, so that a kill leaves no run that would resume without its files.
    for path in checkpoint_files(folder):
        move_into(path, folder / earlier)
    for name in names:
        move_own(run_dir, name, run_dir / earlier)
    # A run with fewer ranks would not replace the warnings of the others.
    for path in [*run_dir.glob("warnings.*rank*.jsonl")]:
        move_into(path, run_dir / earlier)
    log.warning(
        f"Starting a new run in {run_dir}. Moved the previous run's files to"
        f" {describe_earlier(run_dir, earlier)}."
    )


def describe_earlier(run_dir: Path, earlier: str) -> str:
    """Names the folders called `earlier` to which files were moved."""
    folders = [run_dir / earlier, run_dir / "checkpoints" / earlier]
    return " and ".join(str(folder) for folder in folders if os.path.isdir(folder))
