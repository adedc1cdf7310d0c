"""Applies the settings that Python code passes to `rlzoo.train` or `RolloutDataModule`."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import GrammarParseError

from rlzoo.config.composition import (
    UnknownKeys,
    hydra_config,
    setting_groups,
    unknown_key_message,
)
from rlzoo.config.config_file import expand_rewards, is_choice
from rlzoo.config.names import all_keys, full_name, refuse_passed_by_run
from rlzoo.config.origins import mapping_keys, record_keys
from rlzoo.config.other_libraries import explain
from rlzoo.config.placeholders import written_values
from rlzoo.config.plain_values import plain_setting
from rlzoo.config.texts import TEXT_KEYS, escape, text
from rlzoo.errors import UserError
from rlzoo.utils.plain_values import leaves, value_at
from rlzoo.utils.run_names import run_name

# The directory names that the runs of this program have used.
_used_names: list[str] = []


@contextmanager
def configured_by(overrides: Sequence[str], settings: Mapping[str, Any]) -> Iterator[DictConfig]:
    """Yields a run's configuration, and sets Hydra's global state to that run within the block.

    Args:
        overrides: as on the command line.
        settings: values by key, such as `lr`, `limits.max_responses` or just `max_responses`. A
            value may be an option of a config group, a number, a string, a list or a mapping. A
            mapping with `_target_` replaces the node, and one without sets the keys that it
            contains.

    Raises:
        UserError: a key does not exist, or a short name is ambiguous.
    """
    settings = without_prefixes(settings)
    choices, values = split_settings(settings)
    # The user's program may use Hydra itself, so its state is saved and restored afterwards.
    program = GlobalHydra.instance().hydra
    GlobalHydra.instance().clear()
    name = os.environ.get("RLZOO_RUN_NAME")
    if needs_run_name(overrides, settings):
        # Pin the run's name now, because the configuration is composed several times.
        os.environ["RLZOO_RUN_NAME"] = name or next_name()
    try:
        with hydra_config([*choices, *expand_rewards(overrides)]) as cfg:
            hydra = HydraConfig.instance()
            previous = HydraConfig.instance().cfg
            hydra.set_config(cfg)
            try:
                with open_dict(cfg):
                    del cfg["hydra"]
                    set_values(cfg, join_new_mappings(cfg, values, settings))
                yield cfg
            finally:
                hydra.cfg = previous
    finally:
        GlobalHydra.instance().hydra = program
        if name is None:
            os.environ.pop("RLZOO_RUN_NAME", None)


def without_prefixes(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Strips a leading `+` from setting names.

    The `+` is needed only on the command line, where it adds a key.

    Raises:
        UserError: a name begins with `~`, which removes a key on the command line.
    """
    for name in settings:
        if name.startswith("~"):
            raise UserError(
                f"{name} has no value, so it can't be a keyword argument. Pass it as a string "
                f'before the keyword arguments: rlzoo.train("{name}", ...).'
            )
    return {name.lstrip("+"): value for name, value in settings.items()}


def split_settings(settings: Mapping[str, Any]) -> tuple[list[str], dict[str, Any]]:
    """Splits settings into config file choices and plain values.

    The choices are returned as Hydra overrides, and the values as a dict by dotted key.
    """
    values = dict(leaves(settings, whole="_target_")) if settings else {}
    if "template" in values:
        values["data.template"] = values.pop("template")
    if "eval" in values and values["eval"] is None:
        values["eval"] = []
    chosen = [name for name, value in values.items() if is_choice(name, value)]
    choices = [f"{name.replace('.', '/')}={text(values[name])}" for name in chosen]
    return choices, {name: value for name, value in values.items() if name not in chosen}


def join_new_mappings(
    cfg: DictConfig, values: dict[str, Any], settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Restores dict-valued settings that were flattened into dotted keys.

    `split_settings` flattened them, since a dict usually sets the keys of a config node.
    """
    for name, value in settings.items():
        if isinstance(value, Mapping) and is_one_value(cfg, name, value):
            parts = dict(leaves({name: value}, whole="_target_"))
            if parts.keys() <= values.keys():
                values = {key: x for key, x in values.items() if key not in parts} | {name: value}
    return values


def is_one_value(cfg: DictConfig, name: str, mapping: Mapping[Any, Any]) -> bool:
    """Returns whether a dict is the value of one setting, instead of setting the keys of a node.

    That holds for a new key of a node, such as an argument of a user's class. It also holds if the
    dict's keys have dots, as the teacher `math.v2` does, and there is no node that they could name.
    """
    if "." in name and full_name(cfg, name) is None:
        return name.rpartition(".")[0] in cfg
    key = full_name(cfg, name) if any("." in str(x) for x in mapping) else None
    return key is not None and not isinstance(value_at(written_values(cfg), key), dict)


def needs_run_name(overrides: Sequence[str], settings: Mapping[str, Any]) -> bool:
    """Returns whether rlzoo has to choose a name, on which the ranks then have to agree."""
    given = [*overrides, *(f"{key}={value}" for key, value in settings.items())]
    has_run_dir = any(setting.startswith("run_dir=") for setting in given)
    return not has_run_dir or any("${run_name:" in setting for setting in given)


def next_name() -> str:
    """Returns the directory name for this program's next run.

    Under a launcher, all runs of a program would get the same name. So later runs get a number,
    which is the same on all ranks.
    """
    name = run_name()
    _used_names.append(name)
    count = _used_names.count(name)
    return name if count == 1 else f"{name}-{count}"


def set_values(cfg: DictConfig, settings: Mapping[str, Any]) -> None:
    """Sets values in `cfg` by their full keys, or by short names that are unambiguous.

    Raises:
        UserError: a key does not exist, a value cannot be stored in a configuration, or the run
            supplies that argument itself.
    """
    settings = {name: plain_setting(name, value) for name, value in settings.items()}
    # Set the `_target_` classes first, because other settings may be their arguments.
    classes = set()
    for name, value in settings.items():
        is_class = name.endswith("._target_") or (isinstance(value, dict) and "_target_" in value)
        if is_class and (key := full_name(cfg, name)):
            set_value(cfg, key, value, name)
            classes.add(name)
    problems = {}
    keys = list(all_keys(cfg))
    # Treat the config nodes that these settings will add as if they already existed. One call can
    # then add a list of rewards and also set the weight of one of them.
    nodes = {*keys, *settings}
    names = {}
    for name in (name for name in settings if name not in classes):
        try:
            names[name] = full_name(cfg, name)
        except UserError as error:
            # Report an ambiguous name together with the other problems.
            problems[f"{name}={text(settings[name])}"] = str(error)
    for name, key in names.items():
        value = settings[name]
        if key is None and parent_node(name) not in nodes:
            try:
                override = OverridesParser.create().parse_override(f"{name}={text(value)}")
            except HydraException as error:
                raise UserError(f"{name!r} is not a known setting. Check its spelling.") from error
            problems[str(override.input_line)] = unknown_key_message(override, "train", keys)
            continue
        # An unknown key within an existing node is reported later, once the node's class is known.
        set_value(cfg, key or name, value, name)
    if problems:
        raise UserError(explain(UnknownKeys(problems, keys)))
    refuse_passed_by_run(cfg)


def parent_node(name: str) -> str:
    """Returns the key of the config node that must exist before `name` can be added.

    An engine's `options` accept mappings of any depth.
    """
    owner, options, _ = name.partition(".options.")
    return f"{owner}.options" if options else name.rpartition(".")[0]


def set_value(cfg: DictConfig, key: str, value: Any, keyword: str) -> None:
    if value == {} and (key == "limits" or f"{key}._target_" in all_keys(cfg)):
        # A mapping sets only the keys that it contains.
        return
    record_keys(cfg, mapping_keys(key, value), keyword)
    escaped = escape(key, value, {*map(str, cfg), *setting_groups()})
    try:
        OmegaConf.update(cfg, key, escaped, merge=False, force_add=True)
    except GrammarParseError as error:
        raise UserError(
            f"{key}={value!r:.80}: `${{` starts a reference to another setting, except in "
            f"{', '.join(TEXT_KEYS)}. Write `$ {{` instead."
        ) from error
