"""The settings that a program passes to `rlzoo.train` or `RolloutDataModule`."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import GrammarParseError

from rlzoo.config.composition import (
    UnknownKeys,
    hydra_config,
    overrides_given,
    setting_groups,
    unknown_key_message,
)
from rlzoo.config.config_file import expand_rewards, is_choice, text
from rlzoo.config.names import all_keys, full_name, refuse_passed_by_run
from rlzoo.config.other_libraries import explain
from rlzoo.config.plain_values import plain_setting
from rlzoo.config.texts import TEXT_KEYS, escape
from rlzoo.errors import UserError
from rlzoo.utils.cluster import run_name
from rlzoo.utils.values import leaves

_used_names: list[str] = []  # by the runs of this program
_keywords: list[list[str]] = []  # the names of the settings of each open `configured_by`


@contextmanager
def configured_by(overrides: Sequence[str], settings: Mapping[str, Any]) -> Iterator[DictConfig]:
    """The configuration of a run, while Hydra's state describes it.

    Args:
        overrides: as on the command line.
        settings: by key: `lr`, `limits.max_responses` or just `max_responses`. A value is a choice
            of a config group, a number, text or list, or a mapping: with `_target_` it replaces
            the node, without it it sets the keys in it.

    Raises:
        UserError: a key does not exist, or is the end of several.
    """
    settings = without_prefixes(settings)
    choices, values = split_settings(settings)
    program = GlobalHydra.instance().hydra  # of a program that uses Hydra itself
    GlobalHydra.instance().clear()
    name = os.environ.get("RLZOO_RUN_NAME")
    os.environ["RLZOO_RUN_NAME"] = name or next_name()  # the configuration is composed repeatedly
    try:
        with hydra_config([*choices, *expand_rewards(overrides)]) as cfg:
            hydra = HydraConfig.instance()
            previous = HydraConfig.instance().cfg
            hydra.set_config(cfg)
            _keywords.append([*values])
            try:
                with open_dict(cfg):
                    del cfg["hydra"]
                    set_values(cfg, join_new_mappings(cfg, values, settings))
                yield cfg
            finally:
                hydra.cfg = previous
                _keywords.pop()
    finally:
        GlobalHydra.instance().hydra = program
        if name is None:
            os.environ.pop("RLZOO_RUN_NAME", None)


def names_given() -> list[str]:
    """The names, which may be short, that the command line or `rlzoo.train` sets."""
    names = [override.lstrip("+~").partition("=")[0] for override in overrides_given()]
    return [*names, *keywords_given()]


def keywords_given() -> list[str]:
    """The names of the keywords of `rlzoo.train` that are no choice of a config group."""
    return [*_keywords[-1]] if _keywords else []


def without_prefixes(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Drops the `+` with which the command line adds a key, since a keyword needs none.

    Raises:
        UserError: a name begins with `~`, which removes a key on the command line.
    """
    for name in settings:
        if name.startswith("~"):
            raise UserError(
                f"{name} is no keyword, since it has no value. Pass it as text before the keywords:"
                f' rlzoo.train("{name}", ...).'
            )
    return {name.lstrip("+"): value for name, value in settings.items()}


def split_settings(settings: Mapping[str, Any]) -> tuple[list[str], dict[str, Any]]:
    """Overrides for the settings that choose a file of a config group, and the other settings by
    their dotted names."""
    values = dict(leaves(settings, whole="_target_")) if settings else {}
    if "template" in values:
        values["data.template"] = values.pop("template")
    chosen = [name for name, value in values.items() if is_choice(name, value)]
    choices = [f"{name.replace('.', '/')}={text(values[name])}" for name in chosen]
    return choices, {name: value for name, value in values.items() if name not in chosen}


def join_new_mappings(
    cfg: DictConfig, values: dict[str, Any], settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Undoes `split_settings` for a mapping that is a new key of a node, such as the argument of a
    user's class."""
    for name, value in settings.items():
        if isinstance(value, Mapping) and "." in name and full_name(cfg, name) is None:
            parts = dict(leaves({name: value}, whole="_target_"))
            if name.rpartition(".")[0] in cfg and parts.keys() <= values.keys():
                values = {key: x for key, x in values.items() if key not in parts} | {name: value}
    return values


def next_name() -> str:
    """The name of a run's directory. Launchers give all runs of a program one name: later ones get
    a number, which is the same on all ranks."""
    name = run_name()
    _used_names.append(name)
    count = _used_names.count(name)
    return name if count == 1 else f"{name}-{count}"


def set_values(cfg: DictConfig, settings: Mapping[str, Any]) -> None:
    """Sets keys by their full names, or by their last parts if those are unique.

    Raises:
        UserError: there are no such keys, a configuration cannot hold a value, or the run
            itself passes it.
    """
    settings = {name: plain_setting(name, value) for name, value in settings.items()}
    classes = set()  # first: other settings may be their arguments
    for name, value in settings.items():
        is_class = name.endswith("._target_") or (isinstance(value, dict) and "_target_" in value)
        if is_class and (key := full_name(cfg, name)):
            set_value(cfg, key, value)
            classes.add(name)
    problems = {}
    keys = list(all_keys(cfg))
    nodes = {*keys, *settings}  # a reward of a list may be followed by its weight
    names = {name: full_name(cfg, name) for name in settings if name not in classes}
    for name, key in names.items():
        value = settings[name]
        if key is None and parent_node(name) not in nodes:
            override = OverridesParser.create().parse_override(f"{name}={text(value)}")
            problems[str(override.input_line)] = unknown_key_message(override, "train", keys)
            continue
        # An unknown key of a node is reported when its class is known.
        set_value(cfg, key or name, value)
    if problems:
        raise UserError(explain(UnknownKeys(problems, keys)))
    refuse_passed_by_run(cfg)


def parent_node(name: str) -> str:
    """The node that must exist for a new key. The `options` of an engine take any mappings."""
    owner, options, _ = name.partition(".options.")
    return f"{owner}.options" if options else name.rpartition(".")[0]


def set_value(cfg: DictConfig, key: str, value: Any) -> None:
    escaped = escape(key, value, {*map(str, cfg), *setting_groups()})
    try:
        OmegaConf.update(cfg, key, escaped, merge=False, force_add=True)
    except GrammarParseError as error:
        raise UserError(
            f"{key}={value!r:.80}: `${{` begins a reference to another setting, except in"
            f" {', '.join(TEXT_KEYS)}. Write `$ {{`."
        ) from error
