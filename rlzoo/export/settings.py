"""Reads a run's settings for an export, and writes them next to the exported model."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rlzoo.config.import_guard import StoredRun
from rlzoo.config.names import to_container
from rlzoo.config.secrets import masked, with_values, withheld_values
from rlzoo.config.settings import Settings, to_yaml
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import stored_settings
from rlzoo.models.checkpoints import read_state, run_state
from rlzoo.models.paths import SETTINGS
from rlzoo.models.stored_paths import RunLocation
from rlzoo.utils.targets import is_node


def run_of(checkpoint: Path, untrusted: bool = False) -> StoredRun:
    """Returns the `StoredRun` (settings and folder) of the run that wrote a checkpoint.

    The settings are read from the run directory, as of the last resume, or else from the
    checkpoint. They are empty if they are unknown.
    """
    run_dir = checkpoint.parent.parent
    has_file = (run_dir / "config.yaml").is_file()
    nearby = StoredRun.of_directory(run_dir, untrusted) if has_file else None
    # The `config.yaml` of a user's project lacks the whole nodes that a run saves.
    if nearby and all(is_node(nearby.settings.get(x)) for x in ("algo", "model", "trainer")):
        return nearby
    try:
        # A plain Trainer has no configuration, so its checkpoints hold None here.
        state = read_state(checkpoint)
        config = run_state(state)["record"]["config"]
        config = RunLocation.from_checkpoint(checkpoint, state).relocate(config)
    except KeyError, TypeError, UserError:
        # Checkpoints of format 1 have no record of their settings.
        if nearby:
            return nearby
        config = None
    # rlzoo refuses to import Python modules from `folder`, since they came with the run. The user's
    # own modules are in the working directory, so `folder` must be a different path.
    folder = checkpoint if checkpoint.parent.resolve() == Path.cwd() else checkpoint.parent
    return StoredRun(stored_settings(config, checkpoint), folder, untrusted)


def run_config(checkpoint: Path) -> dict[str, Any]:
    """Returns the configuration of the run that wrote a checkpoint; empty if it is unknown."""
    return dict(run_of(checkpoint).settings)


def write_settings(folder: Path, config: Mapping[str, Any]) -> None:
    """Writes the run's settings into a model's folder, as a file for `rlzoo run --config`."""
    settings = to_container(config, resolve=False) if isinstance(config, Settings) else config
    # The references to secrets were escaped when the settings were read.
    settings = masked(with_values(settings, withheld_values(settings)))
    (folder / SETTINGS).write_text(to_yaml(settings), encoding="utf-8")
