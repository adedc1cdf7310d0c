"""Reads the settings of a run from its directory."""

import itertools
from pathlib import Path
from typing import Any

import yaml

from rlzoo.compatibility import upgrade_config

START_KEYS = ("ckpt_path", "resume")  # say how a process starts, not how the run trains


def resume_files(run_dir: Path) -> list[Path]:
    """The configuration file of each resume, in order."""
    paths = (run_dir / f"config.resume-{number}.yaml" for number in itertools.count(1))
    return list(itertools.takewhile(Path.is_file, paths))


def read_settings(file: Path) -> dict[str, Any]:
    """The configuration that a run has saved, with today's keys."""
    settings: dict[str, Any] = yaml.safe_load(file.read_text("utf-8"))
    if settings:
        upgrade_config(settings)
    return settings


def latest_settings(run_dir: Path) -> dict[str, Any]:
    """The settings of a run's last resume, or `config.yaml` if it was never resumed.

    `ckpt_path` and `resume` are those of the first start, so that the result can start a new run.
    """
    first = read_settings(run_dir / "config.yaml")
    resumes = resume_files(run_dir)
    if not resumes:
        return first
    latest = read_settings(resumes[-1])
    return latest | {key: first[key] for key in START_KEYS if key in first}
