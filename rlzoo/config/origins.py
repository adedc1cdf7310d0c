"""Records who set each setting: the user, a repeated run, a config file or the algorithm's class.

Composition expands short names and shorthands first, so everything here uses full keys. The record
is part of the configuration, and its copies keep it. A configuration that was derived from objects,
such as a Trainer's, has an empty record.
"""

from collections.abc import Iterable, Sequence
from enum import Enum

from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import DictConfig, OmegaConf

from rlzoo.config.default_values import is_default
from rlzoo.utils.plain_values import leaves

# This override changes nothing. It ends the overrides that repeat a saved config.yaml, and so tells
# them from the user's, also in the jobs of a sweep, for which Hydra spells it in this way.
END_OF_SAVED_RUN = "++plan=False"


class Origin(Enum):
    """Where the value of a setting comes from. An earlier origin wins over the later ones."""

    # The command line, a handwritten file of `--config`, or an argument of `rlzoo.train`.
    USER = "user"
    # The config.yaml of a run that `--config` repeats.
    SAVED_RUN = "saved run"
    # A file of a config group, or a recipe.
    FILE = "file"
    # The signature of the algorithm's class, or conf/algorithms.yaml.
    CLASS = "class"


def origin_of(cfg: DictConfig, key: str) -> Origin:
    """Returns who set a full key, or one of the keys below it.

    Setting a key to the value that it already has counts as setting it. Choosing a file, as in
    `algo=grpo`, sets the key `algo`, but none of the keys below it.
    """
    for origin in (Origin.USER, Origin.SAVED_RUN):
        if any(f"{name}.".startswith(f"{key}.") for name in recorded_settings(cfg, origin)):
            return origin
    group, _, name = key.partition(".")
    node = cfg.get(group) if group == "algo" else None
    if isinstance(node, DictConfig) and name in node.keys() and is_default(node, name):
        return Origin.CLASS
    return Origin.FILE


def is_set_by_user(cfg: DictConfig, key: str) -> bool:
    """Returns whether the user has set a full key, or one of the keys below it."""
    return origin_of(cfg, key) is Origin.USER


def user_settings(cfg: DictConfig) -> dict[str, str]:
    """Maps each full key that the user has set to the override or the keyword that set it."""
    return dict(recorded_settings(cfg, Origin.USER))


def record_overrides(cfg: DictConfig, overrides: Sequence[str]) -> None:
    """Records the overrides that `cfg` was composed with, whose keys must be full keys."""
    origin = Origin.SAVED_RUN if END_OF_SAVED_RUN in overrides else Origin.USER
    for override in overrides:
        if override == END_OF_SAVED_RUN:
            origin = Origin.USER
        else:
            record_keys(cfg, override_keys(override), override, origin)


def record_keys(
    cfg: DictConfig, keys: Iterable[str], text: str, origin: Origin = Origin.USER
) -> None:
    """Records that an override or a keyword, which messages show as `text`, has set `keys`."""
    recorded_settings(cfg, origin).update(dict.fromkeys(keys, text))


def override_keys(override: str) -> list[str]:
    """Returns the key of an override, and the keys within its value if that is in braces."""
    name, _, value = override.lstrip("+~").partition("=")
    key = choice_key(name)
    if not value.startswith("{"):
        return [key]
    return mapping_keys(key, OverridesParser.create().parse_override(override).value())


def choice_key(name: str) -> str:
    """Returns the key for a name in Hydra's forms `GROUP/SUBGROUP` and `GROUP@KEY`."""
    return name.rpartition("@")[2].replace("/", ".")


def mapping_keys(key: str, value: object) -> list[str]:
    """Returns `key`, and the full keys within its value if that is a mapping."""
    return [key, *(name for name, _ in leaves(value, key))]


def recorded_settings(cfg: DictConfig, origin: Origin) -> dict[str, str]:
    # OmegaConf's cache is copied and pickled with a configuration, but is not among its settings.
    settings: dict[str, str] = OmegaConf.get_cache(cfg).setdefault(f"set by {origin.value}", {})
    return settings
