"""Reads the settings that a run has stored, as plain data that cannot execute code.

People share run directories, so stored settings are not trusted. Commands read them through
`stored_settings`, which imports nothing that they name. To import and build the objects, use
`rlzoo.config.import_guard.StoredRun`.

A file that is passed to `--config` is not read here. It is trusted like the command line, even if
it is a run's `config.yaml`.
"""

import functools
import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from rlzoo.errors import UserError, one_line
from rlzoo.migration import SCHEMA_KEY
from rlzoo.migration.settings import migrate_defaults, migrate_settings
from rlzoo.utils.plain_values import ESCAPED

# These settings control how a process starts, such as from which checkpoint. They are not training
# settings.
START_KEYS = ("ckpt_path", "resume")
# These keys make Hydra call a function or class in place of returning a mapping.
CALL_KEYS = ("_target_", "_args_", "_partial_")


def stored_settings(content: Any, source: object) -> dict[str, Any]:
    """Converts stored settings to the current config keys, and escapes `${...}` in them.

    Args:
        source: the file that they come from, which the error message names.

    Raises:
        UserError: the settings are damaged.
    """
    if not isinstance(content, Mapping | None):
        raise damaged(source, "they are not a mapping")
    try:
        settings: dict[str, Any] = escaped(content or {})
        migrate_settings(settings)
    except (AttributeError, LookupError, TypeError, RecursionError) as error:
        raise damaged(source, one_line(error)) from error
    return settings


def damaged(source: object, reason: str) -> UserError:
    return UserError(f"The settings in {source} cannot be read: {reason}. Restore the file.")


def escaped(value: Any) -> Any:
    """Returns a copy with every `${` escaped, so that OmegaConf calls no resolver."""
    if isinstance(value, Mapping):
        return {key: escaped(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [escaped(item) for item in value]
    return value.replace("${", ESCAPED) if isinstance(value, str) else value


def without_calls(value: Any) -> Any:
    """Strips Hydra's keys, such as `_target_`, so that a setting cannot be instantiated."""
    if isinstance(value, Mapping):
        return {key: without_calls(item) for key, item in value.items() if key not in CALL_KEYS}
    if isinstance(value, list | tuple):
        return [without_calls(item) for item in value]
    return value


def read_settings(file: Path) -> dict[str, Any]:
    """Reads a YAML file of settings and passes it through `stored_settings`."""
    try:
        content = parse_yaml(file.read_bytes())
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise damaged(file, one_line(error)) from error
    settings = stored_settings(content, file)
    migrate_defaults(settings, settings.pop(SCHEMA_KEY, None))
    return settings


@functools.lru_cache(maxsize=8)
def parse_yaml(content: bytes) -> Any:
    """Parses YAML.

    The result is cached, because a starting run reads its model's settings many times.
    """
    return yaml.safe_load(content)


def resume_files(run_dir: Path) -> list[Path]:
    """Returns the `config.resume-N.yaml` file of each resume of a run, in order."""
    paths = (run_dir / f"config.resume-{number}.yaml" for number in itertools.count(1))
    return list(itertools.takewhile(Path.is_file, paths))


def latest_settings(run_dir: Path) -> dict[str, Any]:
    """Returns the settings of a run's last resume, or `config.yaml` if it was never resumed.

    `ckpt_path` and `resume` keep their values from the first start, so that the result can start a
    new run.
    """
    first = read_settings(run_dir / "config.yaml")
    resumes = resume_files(run_dir)
    if not resumes:
        return first
    latest = read_settings(resumes[-1])
    return latest | {key: first[key] for key in START_KEYS if key in first}
