"""Writes and reads `status.json`, which holds a run's progress and whether it is still running.

A killed process cannot update its status. So on the run's machine, a reader checks whether the
process exists. Elsewhere it checks the age of the file, which a live run refreshes regularly
(`rlzoo.callbacks.status.StatusFile`).
"""

import json
import os
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter, ValidationError

from rlzoo.logs.loggers import read_rows
from rlzoo.logs.machine import process_namespace, start_time
from rlzoo.logs.pace import RunProgress
from rlzoo.logs.progress import describe_progress
from rlzoo.logs.run_settings import latest_settings, resume_files
from rlzoo.migration.results import summarized_steps
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.input_limits import load_json_file
from rlzoo.utils.own_files import reserve

STATUS_FILE = "status.json"
HEARTBEAT_SECONDS = 15.0  # the interval at which a live run refreshes the file
# A run counts as dead if its status.json has not been refreshed for this long. The value allows for
# NFS, which caches a file's modification time for up to a minute.
SILENT_SECONDS = 180.0
# This key of summary.json names the checkpoint that `rlzoo export` has since written to policy/.
EXPORTED_CHECKPOINT = "exported_checkpoint"


@dataclass(frozen=True)
class RunStatus:
    """The state of a run, with the fields of its `RunProgress`.

    Attributes:
        state: "stopped" means that a signal or an error ended the run, "died" that it vanished
            without updating its status, and "unknown" that the run directory does not tell.
        reason: why the run stopped.
    """

    state: Literal["running", "finished", "stopped", "died", "unknown"]
    step: int = 0
    total_steps: int | None = None
    seconds_left: float | None = None
    reason: str | None = None

    def describe(self) -> str:
        """Returns a sentence such as "Running: step 4 of 6, about 2 min left." """
        position = describe_progress(RunProgress(self.step, self.total_steps, self.seconds_left))
        if self.state == "finished":
            return f"Finished after step {self.step:,}."
        if self.state == "unknown":
            return f"Not finished: {position}."
        if self.state == "running":
            return f"Running: {position}."
        reason = f" ({self.reason})" if self.reason else ""
        advice = "Resume it with ckpt_path=last, if it has a checkpoint."
        return f"{self.state.title()} after {position}{reason}. {advice}"


def write_status(run_dir: Path, status: RunStatus) -> None:
    """Writes `status.json`, together with the identity of this process."""
    pid = os.getpid()
    process = {"machine": machine_id(), "pid": pid, "started": start_time(pid)}
    write_json(reserve(run_dir, STATUS_FILE), asdict(status) | process)


def read_status(run_dir: Path) -> RunStatus:
    """Returns the progress and the state of the run in a directory."""
    path = run_dir / STATUS_FILE
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace")
        status = TypeAdapter(RunStatus).validate_json(text)
        if status.state == "running" and not is_alive(json.loads(text), path.stat().st_mtime):
            return replace(status, state="died", seconds_left=None)
    except OSError, ValidationError:
        return status_by_results(run_dir)
    return status


def status_by_results(run_dir: Path) -> RunStatus:
    """Infers a run's status from metrics.csv and summary.json, if status.json is unreadable."""
    step = last_step(run_dir)
    return RunStatus("finished", step, step) if has_ended(run_dir) else RunStatus("unknown", step)


def last_step(run_dir: Path) -> int:
    """Returns the last rollout step in a run's metrics.csv, or 0 if there is none."""
    cells = (row.get("rollout_step", "") for row in read_rows(run_dir / "metrics.csv"))
    return max((int(cell) for cell in cells if cell.isdecimal()), default=0)


def read_summary(run_dir: Path) -> dict[str, Any]:
    """Reads the `summary.json` of a run's last end, or returns {} if it is missing or damaged."""
    return read_json(run_dir / "summary.json")


def read_json(path: Path) -> dict[str, Any]:
    """Reads a JSON object from a file, or returns {} if the file is missing or damaged."""
    try:
        content = load_json_file(path)
    except OSError, ValueError:
        return {}
    return content if isinstance(content, dict) else {}


def has_ended(run_dir: Path) -> bool:
    """Returns whether a run has written its summary, and has not trained since."""
    if not (run_dir / "summary.json").is_file():
        return False
    step = last_step(run_dir)
    final_step = summarized_steps(read_summary(run_dir), step)
    if step < final_step:
        # Either the run went back to an earlier checkpoint, or its logger writes no metrics.csv.
        return read_json(run_dir / STATUS_FILE).get("state") in (None, "finished")
    return step == final_step


def has_final_policy(run_dir: Path) -> bool:
    """Returns whether a run's `policy/` has its latest weights, and not those of an earlier end."""
    if not (run_dir / "policy").is_dir() or not has_ended(run_dir):
        return False
    callbacks = latest_settings(run_dir).get("callbacks")
    exports = callbacks is None or callbacks.get("export") is not None
    return exports and bool(read_summary(run_dir).get("exported", True))


def record_export(run_dir: Path, checkpoint: Path) -> None:
    """Notes in a resumed run's summary that `policy/` now has a checkpoint's weights."""
    if resume_files(run_dir) and (summary := read_summary(run_dir)):
        summary[EXPORTED_CHECKPOINT] = checkpoint.resolve().name
        write_json(run_dir / "summary.json", summary)


def is_alive(saved: dict[str, Any], renewed: float) -> bool:
    """Returns whether the process that wrote a status is still alive.

    `renewed` is the status file's modification time. It is only used for a process that cannot be
    checked directly, such as one on another machine.
    """
    machine = machine_id()
    if machine is not None and saved.get("machine") == machine:
        return start_time(saved.get("pid", 0)) == str(saved.get("started"))
    return time.time() - renewed < SILENT_SECONDS


def machine_id() -> str | None:
    """Returns an id that processes share if they have the same boot, container and user.

    Such processes can see each other.
    """
    namespace = process_namespace()
    return f"{namespace} {os.getuid()}" if namespace else None
