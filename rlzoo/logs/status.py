"""`status.json`: how far a run is, and whether it still runs.

A killed process cannot say so. On the run's machine a reader looks for the process, and elsewhere
at the age of the file, which the run renews (`rlzoo.callbacks.status.StatusFile`).
"""

import json
import os
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter, ValidationError

from rlzoo.errors import write_json
from rlzoo.logs.loggers import read_rows
from rlzoo.logs.machine import process_namespace, start_time
from rlzoo.logs.pace import RunProgress
from rlzoo.logs.progress import describe_progress
from rlzoo.utils.own_files import reserve

STATUS_FILE = "status.json"
HEARTBEAT_SECONDS = 15.0  # between two renewals of the file
SILENT_SECONDS = 180.0  # after which a run has died; NFS caches a file's time for up to a minute


@dataclass(frozen=True)
class RunStatus:
    """The state of a run, with the fields of its `RunProgress`.

    Attributes:
        state: "stopped" by a signal or an error, "died" without notice, "unknown" if the run
            directory does not tell.
        reason: why it has stopped.
    """

    state: Literal["running", "finished", "stopped", "died", "unknown"]
    step: int = 0
    total_steps: int | None = None
    seconds_left: float | None = None
    reason: str | None = None

    def describe(self) -> str:
        """Such as "Running: step 4 of 6, about 2 min left"."""
        position = describe_progress(RunProgress(self.step, self.total_steps, self.seconds_left))
        if self.state == "finished":
            return f"Finished after step {self.step:,}."
        if self.state == "unknown":
            return f"Not finished: {position}."
        if self.state == "running":
            return f"Running: {position}."
        reason = f" ({self.reason})" if self.reason else ""
        return f"{self.state.title()} after {position}{reason}. Resume it with ckpt_path=last."


def write_status(run_dir: Path, status: RunStatus) -> None:
    """Writes the status of the run in this process."""
    pid = os.getpid()
    process = {"machine": machine_id(), "pid": pid, "started": start_time(pid)}
    write_json(reserve(run_dir, STATUS_FILE), asdict(status) | process)


def read_status(run_dir: Path) -> RunStatus:
    """The progress and the state of the run in a directory."""
    path = run_dir / STATUS_FILE
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace")
        status = TypeAdapter(RunStatus).validate_json(text)
        if status.state == "running" and not is_alive(json.loads(text), path.stat().st_mtime):
            return replace(status, state="died", seconds_left=None)
    except (OSError, ValidationError):
        return status_by_results(run_dir)
    return status


def status_by_results(run_dir: Path) -> RunStatus:
    """What metrics and summary tell of a run without a readable status."""
    cells = (row.get("rollout_step", "") for row in read_rows(run_dir / "metrics.csv"))
    step = max((int(cell) for cell in cells if cell.isdecimal()), default=0)
    if (run_dir / "summary.json").is_file():
        return RunStatus("finished", step, step)
    return RunStatus("unknown", step)


def is_alive(saved: dict[str, Any], renewed: float) -> bool:
    """Whether the process lives that wrote a status, and renewed it last at some time."""
    machine = machine_id()
    if machine is not None and saved.get("machine") == machine:
        return start_time(saved.get("pid", 0)) == str(saved.get("started"))
    return time.time() - renewed < SILENT_SECONDS


def machine_id() -> str | None:
    """Equal for processes that see each other: those of one boot, container and user."""
    namespace = process_namespace()
    return f"{namespace} {os.getuid()}" if namespace else None
