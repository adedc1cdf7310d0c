"""Keeps `status.json` of a run directory up to date."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Event, Thread
from typing import Any

from lightning import Callback, Trainer

from rlzoo.callbacks.state import Run
from rlzoo.errors import first_line
from rlzoo.logs.status import HEARTBEAT_SECONDS, STATUS_FILE, RunStatus, write_status


class StatusFile(Callback):
    """Writes `status.json` on rank 0.

    Writing begins only when training starts, so a resume that is refused leaves the file unchanged.
    """

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.status = RunStatus("running")
        # Set when the run ends, which stops the heartbeat thread. It is None in a process that does
        # not write the file.
        self.ended: Event | None = None

    def on_train_start(self, trainer: Trainer, pl_module: Any) -> None:
        if trainer.is_global_zero:
            self.ended = Event()
            self.update(step=vars(trainer)["datamodule"].rollout_step)
            Thread(target=self.renew, args=[self.ended], name="rlzoo-status", daemon=True).start()

    def on_train_epoch_start(self, trainer: Trainer, pl_module: Any) -> None:
        self.on_boundary(pl_module.loop.run, pl_module)

    def on_boundary(self, run: Run, algo: Any) -> None:
        self.update(**run.progress._asdict())

    def on_fit_end(self, trainer: Trainer, pl_module: Any) -> None:
        self.end(state="finished", total_steps=self.status.step)

    def on_exception(self, trainer: Trainer, pl_module: Any, exception: BaseException) -> None:
        reason = first_line(exception) if str(exception).strip() else type(exception).__name__
        self.end(state="stopped", reason=reason)

    def end(self, **changes: Any) -> None:
        self.update(seconds_left=None, **changes)
        if self.ended is not None:
            self.ended.set()

    def update(self, **changes: Any) -> None:
        self.status = replace(self.status, **changes)
        if self.ended is not None:
            # A failed write of the status file is ignored. If the disk is full, the error surfaces
            # when the run writes a file that it needs.
            with suppress(OSError):
                write_status(self.run_dir, self.status)

    def renew(self, ended: Event) -> None:
        while not ended.wait(HEARTBEAT_SECONDS):
            with suppress(OSError):
                os.utime(self.run_dir / STATUS_FILE)
