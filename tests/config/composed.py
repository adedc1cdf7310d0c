"""Composes the configuration of a run from overrides."""

import hydra
from omegaconf import DictConfig

from rlzoo.config.origins import record_overrides
from rlzoo.utils.conf_folder import conf_dir


def compose(*overrides: str) -> DictConfig:
    with hydra.initialize_config_dir(version_base="1.3", config_dir=str(conf_dir())):
        cfg = hydra.compose("train", overrides=["run_dir=unused", *overrides])
    record_overrides(cfg, overrides)
    return cfg
