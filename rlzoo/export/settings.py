"""The settings of the run that trained a policy: read for an export, and written beside it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from rlzoo.errors import UserError
from rlzoo.logs.run_settings import latest_settings
from rlzoo.models.checkpoints import read_state, run_state
from rlzoo.models.paths import SETTINGS


def run_config(checkpoint: Path) -> DictConfig:
    """The configuration of the run that wrote a checkpoint; empty if it is unknown.

    It is read from the run directory, as of the last resume, or else from the checkpoint.
    """
    run_dir = checkpoint.parent.parent
    if (run_dir / "config.yaml").is_file():
        return DictConfig(latest_settings(run_dir))
    try:
        return DictConfig(run_state(read_state(checkpoint))["record"]["config"])
    except (KeyError, TypeError, UserError):  # checkpoints of format 1 have no record
        return DictConfig({})


def setting(config: Mapping[str, Any], key: str) -> Any:
    """The value of a key such as `model.path`; None if there is none."""
    value: Any = config
    for name in key.split("."):
        value = value.get(name) if isinstance(value, Mapping) else None
    return value


def write_settings(folder: Path, config: Mapping[str, Any]) -> None:
    """Writes the file that `rlzoo run --config` takes into the folder of a model."""
    text = OmegaConf.to_yaml(config)  # unlike PyYAML, it quotes text such as "1e5"
    (folder / SETTINGS).write_text(text, encoding="utf-8")
