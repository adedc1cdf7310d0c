"""Composes settings from overrides, and reads their refusal."""

import contextlib
import copy
import functools

import hydra
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from rlzoo.config.composition import compose_config
from rlzoo.config.origins import record_overrides
from rlzoo.config.schema import check_settings
from rlzoo.launch.preflight import check_schedule
from rlzoo.launch.training import build
from rlzoo.run import explain
from rlzoo.utils.conf_folder import conf_dir


@functools.cache
def composed(*overrides: str) -> DictConfig:
    with hydra.initialize_config_dir(version_base="1.3", config_dir=str(conf_dir())):
        return hydra.compose("train", overrides=["run_dir=unused", *overrides])


def compose(*overrides: str) -> DictConfig:
    """As Hydra does it, but the choices of groups once for all cases that have the same."""
    groups = [text for text in overrides if text.partition("=")[0] in GROUPS]
    cfg = copy.deepcopy(composed(*groups))
    for text in overrides:
        if text not in groups and not assigned(cfg, text):
            cfg = copy.deepcopy(composed(*overrides))
            break
    record_overrides(cfg, overrides)
    return cfg


GROUPS = {path.name for path in conf_dir().iterdir() if path.is_dir()}
ABSENT = object()


def assigned(cfg: DictConfig, text: str) -> bool:
    """Sets a value that is there, or is added with +; False for what Hydra has to look at."""
    override = OverridesParser.create().parse_override(text)
    key, adds = override.key_or_group, override.is_add() or override.is_force_add()
    try:
        there = OmegaConf.select(cfg, key, default=ABSENT, throw_on_missing=False) is not ABSENT
    except OmegaConfBaseException:
        return False
    if override.is_delete() or override.is_sweep_override() or there == override.is_add():
        return False
    OmegaConf.update(cfg, key, override.value(), force_add=adds)
    return True


def refusal(*overrides: str) -> str:
    """What a run says of these overrides before anything is built; a stack trace is none."""
    cfg = None
    try:
        try:
            cfg = compose(*overrides)
        except Exception:
            compose_config(overrides, "train")
            raise
        check_settings(cfg)
        check_schedule(cfg)
        _, data, _ = build(cfg)
    except Exception as error:
        message = explain(error, cfg)
        assert message is not None, f"not explained: {error!r}"
        return " ".join(message.split())
    with contextlib.suppress(AttributeError):
        data.engine.close()
    raise AssertionError(f"{overrides} were accepted")
