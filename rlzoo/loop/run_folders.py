"""Keeps a fit from replacing weights and results that it does not continue."""

import json
import logging
import shutil
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from lightning import Trainer

from rlzoo.callbacks.checkpoint import Checkpoint
from rlzoo.callbacks.checkpoint_files import link_or_copy, replace_link
from rlzoo.callbacks.checkpoint_folder import find_trunk, is_saved_by_rlzoo
from rlzoo.callbacks.export import Export
from rlzoo.callbacks.rollout_log import RolloutLog
from rlzoo.callbacks.status import StatusFile
from rlzoo.logs.folder_lock import lock_folder, unlock
from rlzoo.logs.loggers import read_csv, read_rows
from rlzoo.logs.run_folder import (
    BEST,
    RESULTS,
    SAVED,
    describe_earlier,
    numbered_files,
    own_names,
    refuse_evaluation,
    refuse_moved_inputs,
    run_files,
    set_run_aside,
    step_of,
)
from rlzoo.logs.status import STATUS_FILE, read_status
from rlzoo.memory import oom_fallbacks
from rlzoo.models.checkpoints import data_state, last_checkpoint, read_state, run_state
from rlzoo.utils.own_files import move_into, move_own, next_earlier_name
from rlzoo.utils.ranks import all_gather, sharing_errors

log = logging.getLogger(__name__)


class RunFolders:
    """Locks the folders that a fit's callbacks write to, and moves aside what it would replace."""

    def __init__(self) -> None:
        self.is_prepared = False
        self.locks: list[IO[str]] = []

    def prepare(self, trainer: Trainer, checkpoint: dict[str, Any] | None = None) -> None:
        """Prepares the folders once per fit, after its checks and before it writes anything.

        All ranks must call it.

        Args:
            checkpoint: the content of the checkpoint that the fit resumes.
        """
        if self.is_prepared or trainer.state.fn != "fit":
            return
        self.is_prepared = True
        with sharing_errors():
            if trainer.is_global_zero:
                self.prepare_on_first_rank(trainer, checkpoint)
        all_gather(None)

    def prepare_on_first_rank(self, trainer: Trainer, checkpoint: dict[str, Any] | None) -> None:
        rollout_logs = [x for x in callbacks_of(trainer) if isinstance(x, RolloutLog)]
        for rollout_log in rollout_logs:
            rollout_log.check_folders()
        folders = history_folders(trainer)
        are_continued = [self.prepare_folder(x, trainer, checkpoint) for x in folders]
        # A folder with only a policy cannot tell whether the fit continues its trackers' rows.
        exports = (x.folder.parent for x in callbacks_of(trainer) if isinstance(x, Export))
        for folder in sorted({x.resolve() for x in exports} - {*folders}):
            self.prepare_folder(folder, trainer, checkpoint)
        for rollout_log in rollout_logs:
            rollout_log.reserve_folders()
        is_new = checkpoint is None and trainer.global_step == 0
        if is_new or not all(are_continued):
            restart_trackers(trainer)

    def prepare_folder(
        self, run_dir: Path, trainer: Trainer, checkpoint: dict[str, Any] | None
    ) -> bool:
        """Prepares one folder, and returns whether the fit goes on from all that it has saved."""
        is_continued = is_claimed(run_dir, trainer)
        if is_continued and checkpoint is None:
            return False
        if not is_continued:
            refuse_evaluation(run_dir)
            self.locks.append(lock_folder(run_dir))
            is_continued = continues(run_dir, trainer, checkpoint)
        step = vars(trainer)["datamodule"].rollout_step
        if not is_continued:
            moved = [run_dir / name for name in run_files(run_dir)]
            refuse_moved_inputs(run_dir, moved, fit_inputs(trainer))
            set_run_aside(run_dir, keep=[oom_fallbacks.FILE])
            return False
        if step < saved_step(run_dir):
            set_later_steps_aside(run_dir, step)
            return False
        has_own_saves = any(isinstance(x, Checkpoint | StatusFile) for x in callbacks_of(trainer))
        if checkpoint is not None and not has_own_saves and step < logged_step(run_dir):
            # A `ModelCheckpoint` may have saved the later steps anywhere, so their rows are kept.
            set_later_steps_aside(run_dir, step)
        return True

    def release(self) -> None:
        self.is_prepared = False
        while self.locks:
            unlock(self.locks.pop())


def callbacks_of(trainer: Trainer) -> list[Any]:
    """Returns the Trainer's callbacks, with those that a program gave to the loop itself."""
    algo: Any = trainer.lightning_module
    return [*algo.loop.callbacks]


def restart_trackers(trainer: Trainer) -> None:
    for logger in trainer.loggers:
        # Subclasses of `rlzoo.logs.trackers.Tracker` have this method.
        if hasattr(logger, "start_anew"):
            logger.start_anew()


def history_folders(trainer: Trainer) -> list[Path]:
    """Returns the folders to which the callbacks write after rollout steps."""
    folders = []
    for callback in callbacks_of(trainer):
        if isinstance(callback, Checkpoint) and not vars(trainer).get("fast_dev_run"):
            folders.append(callback.folder.parent)
        elif isinstance(callback, StatusFile) or (
            isinstance(callback, RolloutLog) and callback.writes
        ):
            folders.append(callback.run_dir)
    return sorted({folder.resolve() for folder in folders})


def is_claimed(run_dir: Path, trainer: Trainer) -> bool:
    """Returns whether `rlzoo run` or `rlzoo.train` has locked a folder and cleared it of others."""
    callbacks = callbacks_of(trainer)
    return any(isinstance(x, StatusFile) and x.run_dir.resolve() == run_dir for x in callbacks)


def fit_inputs(trainer: Trainer) -> list[str | None]:
    """Returns the paths that a fit still reads after its models are loaded."""
    algo: Any = trainer.lightning_module
    replayed = getattr(vars(trainer)["datamodule"], "replay_files", None) or ()
    return [algo.policy_source.path, *map(str, replayed)]


def continues(run_dir: Path, trainer: Trainer, checkpoint: dict[str, Any] | None) -> bool:
    """Returns whether a fit continues the run in a folder."""
    if checkpoint is None:
        # A second `fit` of the same Trainer goes on without a checkpoint.
        return trainer.global_step > 0
    folder = run_dir / "checkpoints"
    path = Path(trainer.ckpt_path or "").expanduser()
    if path.resolve().parent == folder.resolve():
        return True
    ledger = checkpoint["callbacks"].get("RolloutLog", {}).get("ledger_csv", {}).get("cells")
    rows = read_csv(run_dir / "ledger.csv")[1:]
    files = [last_checkpoint(folder), *reversed(numbered_files(folder, BEST))]
    latest = next(filter(is_saved_by_rlzoo, files), None)
    if latest and trainer.ckpt_path and find_trunk(path, folder):
        return False
    # The checkpoint is a copy, or was saved by another callback. The ledger's seconds identify its
    # run. Without a ledger, the settings and the seed do.
    if ledger and rows:
        return len(rows) >= len(ledger) and rows[len(ledger) - 1][: len(ledger[-1])] == ledger[-1]
    if latest is None:
        return False
    return bool(run_state(read_state(latest))["record"] == run_state(checkpoint)["record"])


def saved_step(run_dir: Path) -> int:
    """Returns the latest rollout step at which a folder's run has saved a checkpoint or ended."""
    folder = run_dir / "checkpoints"
    steps = [step_of(path) for path in numbered_files(folder, SAVED)]
    steps.append(step_of_last(folder))
    status = read_status(run_dir)
    if status.state == "finished":
        steps.append(status.step)
    with suppress(OSError, ValueError, LookupError, TypeError):
        steps.append(int(json.loads((run_dir / "summary.json").read_bytes())["rollout_steps"]))
    if not any(steps) and own_names(run_dir, RESULTS):
        # A Trainer without rlzoo's `Checkpoint` has ended here, and only its ledger says when.
        steps.append(logged_step(run_dir))
    return max(steps)


def logged_step(run_dir: Path) -> int:
    """Returns the latest rollout step in a folder's ledger, or 0 without one."""
    cells = (row.get("rollout_step", "") for row in read_rows(run_dir / "ledger.csv"))
    return max((int(cell) for cell in cells if cell.isdecimal()), default=0)


def step_of_last(folder: Path) -> int:
    """Returns the step of `last.ckpt`, which may be a broken link or a copy; 0 if it is missing."""
    last = (folder / "last.ckpt").resolve()
    if SAVED.fullmatch(last.name):
        return step_of(last)
    return int(data_state(read_state(last))["rollout_step"]) if is_saved_by_rlzoo(last) else 0


def set_later_steps_aside(run_dir: Path, step: int) -> None:
    """Keeps what a run has saved after `step`, to which a resume takes it back."""
    folder = run_dir / "checkpoints"
    earlier = next_earlier_name(run_dir, folder)
    for name in run_files(run_dir):
        source = run_dir / name
        target = run_dir / earlier / name
        target.parent.mkdir(exist_ok=True)
        if name in (*RESULTS, STATUS_FILE):
            move_own(run_dir, name, target.parent)
        elif source.is_dir():
            shutil.copytree(source, target, copy_function=link_file)
        else:
            shutil.copy2(source, target)
    keep_later_checkpoints(folder, step, folder / earlier)
    log.warning(
        f"Rolling back the run in {run_dir} to rollout step {step}. Files saved after that step are"
        f" in {describe_earlier(run_dir, earlier)}."
    )


def keep_later_checkpoints(folder: Path, step: int, target: Path) -> None:
    """Moves the checkpoints after `step` to `target`. Earlier best weights stay in both folders."""
    numbered = [*numbered_files(folder, SAVED), *numbered_files(folder, BEST)]
    later = [path for path in numbered if step_of(path) > step]
    if step_of_last(folder) > step:
        later.append(folder / "last.ckpt")
    for path in later:
        move_into(path, target)
    for path in numbered_files(folder, BEST):
        link_or_copy(path, target / path.name)
    if (best := folder / "best.ckpt").is_symlink() and target.exists():
        replace_link(target / best.name, best.readlink().name)
    if (last := last_checkpoint(folder)).name != "last.ckpt":
        replace_link(folder / "last.ckpt", last.name)


def link_file(source: str, target: str) -> None:
    link_or_copy(Path(source), Path(target))
