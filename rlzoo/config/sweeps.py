"""Extends Hydra's `--multirun`, in a way that works with any sweeper and launcher."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from hydra._internal.config_loader_impl import ConfigLoaderImpl, get_overrides_dirname
from hydra.core.config_store import ConfigStore
from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.plugins import Plugins
from hydra.core.utils import JobReturn, JobStatus
from hydra.errors import CompactHydraException, HydraException
from hydra.experimental.callback import Callback
from hydra.plugins.config_source import ConfigLoadError
from hydra.types import RunMode
from omegaconf import DictConfig, read_write

from rlzoo.config.composition import SEARCH_PATH, complete_keys, expand_choices
from rlzoo.config.config_file import expand_rewards
from rlzoo.config.recipes import with_chosen_values
from rlzoo.config.source_overrides import expand_source_overrides
from rlzoo.errors import UserError
from rlzoo.redaction import has_password, without_passwords
from rlzoo.utils.atomic_files import atomic_write
from rlzoo.utils.own_files import move_aside

# Hydra writes this file into the sweep's directory.
SWEEP_FILE = "multirun.yaml"
_failure_folder: ContextVar[Path | None] = ContextVar("failure_folder", default=None)


class JobFailed(CompactHydraException):
    """The error of a failed sweep job. Hydra prints it without a stack trace."""


class JobLoader(ConfigLoaderImpl):
    """Composes each sweep job like a single run, so that sweeps can vary classes and paths."""

    def load_sweep_config(
        self, master_config: DictConfig, sweep_overrides: list[str]
    ) -> DictConfig:
        try:
            expanded = expand_source_overrides([*expand_choices(expand_rewards(sweep_overrides))])
            expanded = complete_job_keys(expanded, master_config.hydra)
        except UserError as error:
            raise JobFailed(str(error)) from error
        cfg = super().load_sweep_config(master_config, with_chosen_values(expanded, self))
        job = cfg.hydra.job
        listed = OverridesParser.create().parse_overrides(sweep_overrides)
        # Name the job's folder after the overrides that the user typed, not after their expanded
        # form.
        with read_write(cfg.hydra):
            job.override_dirname = get_overrides_dirname(listed, **job.config.override_dirname)
            # A hyperparameter search may try the same values twice, so add the trial number to the
            # folder name.
            if is_search(cfg.hydra.sweeper):
                job.override_dirname = f"trial=${{hydra.job.num}},{job.override_dirname}"
        return cfg


def complete_job_keys(overrides: list[str], hydra: DictConfig) -> list[str]:
    """Expands the short names that only a job's own choices define, such as its data's columns."""
    if not GlobalHydra.instance().is_initialized():
        return overrides
    search = [text for text in hydra.overrides.hydra if SEARCH_PATH.match(text)]
    # Composing the job reports any mistake.
    with suppress(HydraException, UserError):
        return complete_keys([*search, *overrides], hydra.job.config_name)[len(search) :]
    return overrides


class SweepCallback(Callback):
    """Installs `JobLoader` in a sweep, and records its failed jobs. conf/train.yaml enables it."""

    # The folder in which failed jobs leave their errors; see `recording_failures`. It is stored on
    # the callback because launchers copy the callback to their jobs.
    folder: Path | None = None

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        self.folder = _failure_folder.get()
        keep_users_file(Path(config.hydra.sweep.dir) / SWEEP_FILE)
        hydra = GlobalHydra.instance().hydra
        assert hydra is not None
        hydra.config_loader = JobLoader(hydra.config_loader.get_search_path())

    def on_job_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Masks the passwords in the settings that Hydra has written for a sweep."""
        if config.hydra.mode == RunMode.MULTIRUN:
            file = Path(config.hydra.sweep.dir) / SWEEP_FILE
            if file.is_file() and has_password(text := file.read_text("utf-8")):
                with atomic_write(file) as path:
                    path.write_text(without_passwords(text), "utf-8")

    def on_job_end(self, config: DictConfig, job_return: JobReturn, **kwargs: Any) -> None:
        if job_return.status is JobStatus.FAILED and self.folder and self.folder.is_dir():
            line = f"{config.hydra.runtime.output_dir}: {job_return._return_value}"
            (self.folder / f"{config.hydra.job.num:09d}").write_text(line, "utf-8")


def keep_users_file(path: Path) -> None:
    """Renames a file that Hydra is about to overwrite, unless Hydra wrote that file itself."""
    if path.is_file() and b"\n  sweeper:\n" not in path.read_bytes():
        move_aside(path)


@contextmanager
def recording_failures() -> Iterator[Path]:
    """Yields a temporary folder in which each failed job writes a file.

    Files are used because jobs may run in other processes. If a job fails on another machine, the
    sweeper's own error ends the command.
    """
    with tempfile.TemporaryDirectory(prefix="rlzoo-sweep-") as folder:
        token = _failure_folder.set(Path(folder))
        try:
            yield Path(folder)
        finally:
            _failure_folder.reset(token)


def read_failures(folder: Path) -> list[str]:
    """Returns the directory and error message of each failed job, in job order."""
    return [file.read_text("utf-8") for file in sorted(folder.iterdir())]


def is_search(sweeper: DictConfig) -> bool:
    """Returns whether a sweeper optimizes the result of its jobs, as Optuna's does."""
    return "direction" in sweeper


def maximize_by_default() -> None:
    """Makes Optuna's sweeper maximize by default, because a job returns a score."""
    # Loading the plugins makes them register their default configs.
    Plugins.instance()
    store = ConfigStore.instance()
    # Loading fails if the Optuna plugin is not installed.
    with suppress(ConfigLoadError):
        sweeper = store.load("hydra/sweeper/optuna.yaml")
        sweeper.node.direction = "maximize"
        store.store(sweeper.name, sweeper.node, sweeper.group, sweeper.package, sweeper.provider)
