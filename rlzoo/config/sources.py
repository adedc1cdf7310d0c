"""Builds full config nodes for each data set (source) of `data=mixture`.

Each is composed like a single data set.

Users give a source as names and short settings: `{data: gsm8k, weight: 0.7, reward: math}`.
Afterwards, `data.sources.KEY` holds the source's name, its weight and a node from conf/data, and
`reward_by_source.KEY` holds its reward.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf, open_dict

from rlzoo.config.choices import (
    data_choice,
    is_data_name,
    is_rows,
    is_source,
    mixed_sources,
    reward_choice,
)
from rlzoo.config.composition import compose_in_program, setting_groups
from rlzoo.config.names import all_keys, full_name, to_container
from rlzoo.config.origins import record_keys, user_settings
from rlzoo.config.python_overrides import set_value, set_values, split_settings
from rlzoo.config.source_nodes import is_mixture
from rlzoo.config.source_overrides import CHOICES
from rlzoo.config.split_rows import SPLIT_PATHS, save_split_rows, take_split_rows
from rlzoo.errors import UserError
from rlzoo.records import local
from rlzoo.records.effects import REWARDS
from rlzoo.types.sources import (
    OTHER_NAMES,
    Arguments,
    check_names,
    checked_weights,
    named_sources,
    naming_source,
    source_keys,
)
from rlzoo.utils.plain_values import ESCAPED, leaves, unescape

SOURCE = "rlzoo.types.sources.Source"
# In `data.shared`, this value marks a setting as not shared: each data set of the mixture keeps its
# own value. The other settings in `data.shared` apply to all data sets.
UNSET = "own"
# The config of a mixture's data set has exactly these keys once `expand_sources` has processed it.
NODE_KEYS = {"_target_", "name", "weight", "data"}
# A data set of a mixture inherits these template and reward keys from the run, even if it has its
# own template or reward.
RUN_WIDE = {
    "template": ("arguments", "date"),
    "reward": ("truncated", "on_verifier_trouble", "max_unverifiable"),
}

# A config node as a dict, with its `${...}` references left as text.
Node = dict[str, Any]


class Inherited(NamedTuple):
    """The settings that the data sets of a mixture inherit from the run."""

    # The run's reward node, or None if the user passed a `WeightedReward` object to
    # `RolloutDataModule`.
    reward: Node | None
    # The run's reward settings that differ from their defaults.
    reward_changes: Node
    # The run's template settings that differ from their defaults.
    template_changes: Node
    default_reward: Node
    # All of the run's keys, except those of the data and the reward.
    run_keys: list[str]
    has_environment: bool


def add_data(cfg: DictConfig, data: Any, split_rows: Mapping[str, Any], folder: Path) -> None:
    """Saves the rows that a program passes in `folder`, and adds their paths and sources to `cfg`.

    Args:
        split_rows: the validation and test rows, by the name of their setting.
    """
    # Imported lazily: this module loads pyarrow.
    from rlzoo.data.saved_rows import save_rows

    # With an environment, identical rows count as separate prompts, since its `reset` can vary the
    # episode.
    may_repeat = OmegaConf.select(cfg, "environment.target") is not None
    if is_rows(data):
        cfg.data.path = str(save_rows(data, folder, may_repeat))
    for name, path in save_split_rows(split_rows, folder, may_repeat).items():
        if (key := full_name(cfg, name)) is None:
            raise UserError(
                f"The chosen data has no setting {name}. It applies to files, Hub datasets and "
                "rows. In a dataset mixture, pass it to each Source."
            )
        set_value(cfg, key, path, name)
    expand_sources(cfg, mixed_sources(data), folder)


def expand_sources(
    cfg: DictConfig, given: Mapping[str, Arguments] | None = None, folder: Path = Path()
) -> None:
    """Expands each data set of a mixture to a full config node, in place, unless already done.

    Args:
        given: the sources that were passed from Python, by name.
        folder: where to save the rows that these sources hold in memory.

    Raises:
        UserError: a name, a weight or a setting of a source is invalid.
    """
    if not is_mixture(cfg.get("data")):
        return
    data = to_container(cfg.data, resolve=False)
    for name, kinds in {"sources": (dict, list), "shared": (dict,)}.items():
        if data.get(name) is not None and not isinstance(data[name], kinds):
            raise UserError(
                f"data.{name} must be a mapping of names to values, got {data[name]!r}."
            )
    sources = collect_sources(data["sources"], given or {})
    apply_weights(sources, data.get("weights"))
    rewards = to_container(cfg, resolve=False).get(REWARDS) or {}
    shared = {name: x for name, x in (data.get("shared") or {}).items() if x != UNSET}
    pending = [key for key, source in sources.items() if source.keys() != NODE_KEYS]
    if not pending and "weights" not in data:
        return
    inherited = inherited_settings(cfg)
    names = [unescape(source["name"]) for source in sources.values()]
    for key in pending:
        source = sources[key]
        with naming_source(unescape(source["name"]), names):
            common = shared_values(shared, [*sources].index(key), len(sources))
            node, reward = compose_source(key, source, common, inherited, rewards.get(key), folder)
        sources[key] = {"_target_": SOURCE, "name": source["name"], "weight": source["weight"]}
        sources[key]["data"] = node
        rewards[key] = reward
        record_source_keys(cfg, key)
    for name in shared:
        if not any(name in source["data"] for source in sources.values()):
            raise UserError(
                f"data.{name}={shared[name]}: no source has this setting, so it cannot be shared."
            )
    others = {key: x for key, x in data.items() if key not in ("weights", "shared", "template")}
    with open_dict(cfg):
        cfg.data = others | {"sources": sources}
        cfg[REWARDS] = rewards


def record_source_keys(cfg: DictConfig, source: str) -> None:
    """Records the user's settings for one data set, or for all, under that data set's full keys."""
    for key, text in user_settings(cfg).items():
        parent, _, name = key.rpartition(".")
        if parent in ("data.shared", f"data.sources.{source}"):
            record_keys(cfg, [f"data.sources.{source}.data.{name}"], text)


def collect_sources(configured: Any, given: Mapping[str, Arguments]) -> dict[str, Arguments]:
    """Returns the arguments of each data set in a mixture, including its `name`.

    The result is keyed by the data set's config key.
    """
    # A file in conf/experiment may give the sources as a list.
    if isinstance(configured, list):
        given = named_sources(configured) | dict(given)
        configured = {}
    sources = {
        key: {"name": name.replace("${", ESCAPED)} | given[name]
        for name, key in source_keys(given).items()
    }
    for key, item in (configured or {}).items():
        arguments = item if isinstance(item, dict) else {"data": item}
        sources[key] = {"name": key} | sources.get(key, {}) | arguments
    if not sources:
        raise UserError("data=mixture has no sources. List them, as in data=[a.jsonl,b.jsonl].")
    check_names([source["name"] for source in sources.values()])
    return sources


def apply_weights(sources: Mapping[str, Arguments], weights: Any) -> None:
    """Sets and validates the `weight` of each data set in a mixture.

    The weights come from `data.weights` if it is set, and otherwise from each data set.
    """
    by_name = {unescape(source["name"]): source for source in sources.values()}
    for name, source in by_name.items():
        if other := next((key for key in OTHER_NAMES if key in source), None):
            raise UserError(f"Source {name!r}: {other}={source[other]} is called weight here.")
    chosen = {name: source.get("weight") for name, source in by_name.items()}
    if isinstance(weights, list) and len(weights) == len(by_name):
        chosen = dict(zip(by_name, weights, strict=True))
    elif isinstance(weights, dict) and dict(leaves(weights)).keys() == by_name.keys():
        chosen = dict(leaves(weights))
    elif weights is not None:
        raise UserError(
            f"data.weights={weights} must have one weight for each source, in order or by name:"
            f" {', '.join(by_name)}."
        )
    checked = checked_weights(chosen) or {}
    for name, source in by_name.items():
        source["weight"] = checked.get(name)


def shared_values(shared: Mapping[str, Any], position: int, count: int) -> dict[str, Any]:
    """Returns the settings from `data.shared` for the mixture's data set at index `position`.

    `count` is the number of data sets.
    """
    values = dict(shared)
    # These settings are lists, with one value for each data set.
    for name in values.keys() & SPLIT_PATHS:
        if not isinstance(values[name], list) or len(values[name]) != count:
            raise UserError(
                f"{name}={values[name]} must list one path for each of the {count} sources, with "
                "null for a source that holds out its own prompts. For a benchmark separate from "
                "all sources, use eval=file."
            )
        values[name] = values[name][position]
    return values


def inherited_settings(cfg: DictConfig) -> Inherited:
    defaults = to_container(compose_in_program(["data=mixture"], "components"), resolve=False)
    run = to_container(cfg, resolve=False)

    def changes(node: Node | None, default: Node) -> Node:
        return {key: value for key, value in (node or {}).items() if value != default.get(key)}

    return Inherited(
        run["reward"],
        changes(run["reward"], defaults["reward"]),
        changes(run["data"].get("template"), defaults["data"]["template"]),
        defaults["reward"],
        [key for key in all_keys(cfg) if key.partition(".")[0] not in ("data", "reward", REWARDS)],
        OmegaConf.select(cfg, "environment.target") is not None,
    )


def compose_source(
    key: str,
    source: Arguments,
    shared: Mapping[str, Any],
    inherited: Inherited,
    saved_reward: Node | None,
    folder: Path,
) -> tuple[Node, Node | None]:
    """Returns the data config and the reward config for one data set of a mixture.

    The latter is None if it uses the run's reward.

    Args:
        shared: settings that apply to every source whose data has that key.
        saved_reward: this source's reward node, if the settings come from a run's config.yaml.
    """
    choices, settings = split_choices(source)
    may_repeat = inherited.has_environment and not skips_bad_rows(settings, shared)
    settings, split_rows = take_split_rows(settings)
    settings |= save_split_rows(split_rows, folder / key, may_repeat)
    overrides, values = split_settings(choice_settings(key, choices, settings, folder, may_repeat))
    composed = to_container(compose_in_program(overrides, "components"), resolve=False)
    data = composed["data"]
    reward = composed["reward"]
    # Some data options, such as data=code, select a reward of their own.
    if "reward" in choices or reward != inherited.default_reward:
        reward |= only(inherited.reward_changes, RUN_WIDE["reward"])
    else:
        reward = saved_reward or inherited.reward
    changes = inherited.template_changes
    data["template"] |= only(changes, RUN_WIDE["template"]) if "template" in choices else changes
    if "template" in choices and "data" in settings:
        # The data node of a saved run replaces the composed one.
        settings["data"]["template"] = data["template"]
    data |= only({"source_column": None} | dict(shared), data)
    cfg = OmegaConf.create({"data": data, "reward": reward})
    set_values(cfg, values)
    for name in settings:
        refuse_run_setting(name, cfg, inherited.run_keys)
    set_values(cfg, settings)
    nodes = to_container(cfg, resolve=False)
    return nodes["data"], None if nodes["reward"] == inherited.reward else nodes["reward"]


def skips_bad_rows(settings: Mapping[str, Any], shared: Mapping[str, Any]) -> bool:
    """Returns whether a data set has `on_bad_row=skip`, which also drops its duplicate rows."""
    value = settings.get("on_bad_row") or settings.get("data.on_bad_row")
    return bool((value or shared.get("on_bad_row")) == "skip")


def refuse_run_setting(name: str, source: DictConfig, run_keys: list[str]) -> None:
    """Raises a UserError if one data set of a mixture sets a key that only the run may set.

    The key may be given by a short name.
    """
    key = full_name(source, name)
    group = (key or name).partition(".")[0]
    if group in ("data", "reward"):
        return
    if key or group in setting_groups() or any(x.endswith(f".{name}") for x in run_keys):
        raise UserError(
            f"{name}= applies to the whole run, not to one source. Set it at the top level, next "
            "to data=."
        )


def only(node: Mapping[str, Any], keys: Any) -> Node:
    return {key: value for key, value in node.items() if key in keys}


def split_choices(source: Arguments) -> tuple[dict[str, Any], dict[str, Any]]:
    """Splits a data set's entry into its choices (data, reward, template) and other settings."""
    settings = {name: x for name, x in source.items() if name not in ("_target_", "name", "weight")}
    choices: dict[str, Any] = {
        group: settings.pop(group)
        for group in ("data", "reward", "template")
        if group in settings and not isinstance(settings[group], dict)
    }
    choices |= settings.pop(CHOICES, {})
    # If the user chooses data with `data=NAME`, discard the `data` node that came from a saved
    # config.
    if "data" in choices and "_target_" in settings.get("data", ()):
        del settings["data"]
    if "template" in settings:
        settings["data.template"] = settings.pop("template")
    choices = {group: choice for group, choice in choices.items() if choice is not None}
    return choices, dict(leaves(settings, whole="_target_")) if settings else {}


def choice_settings(
    key: str,
    choices: Mapping[str, Any],
    settings: Mapping[str, Any],
    folder: Path,
    may_repeat: bool,
) -> dict[str, Any]:
    """Returns the `rlzoo run` settings that select one data set's data, reward and template.

    Args:
        may_repeat: whether identical rows count as separate prompts. See `save_rows`.
    """
    chosen = only(choices, ["template"])
    if "data" in choices:
        try:
            chosen |= source_data(key, choices["data"], folder / key, may_repeat)
        except UserError as error:
            raise UserError(f"{error} The source is data.sources.{key}.") from None
    elif settings.keys() & {"data", "path", "data.path"}:
        chosen["data"] = "file"
    else:
        raise UserError(f"it has no data. Set data.sources.{key}.data=NAME or FILE.")
    if "template" in chosen and isinstance(chosen["data"], dict):
        raise UserError(
            "its data is an object, which has its own template. Pass template= to that object."
        )
    reward = choices.get("reward")
    if reward is not None:
        # A `WeightedReward` is callable too, and is recognized by its attribute `deciding`.
        is_function = callable(reward) and not hasattr(reward, "deciding")
        chosen |= reward_choice([reward] if is_function else reward, prefix=f"{key}_")
    return chosen


def source_data(key: str, data: Any, folder: Path, may_repeat: bool) -> dict[str, Any]:
    if is_source(data):
        return {"data": local.node(data, f"{key}_data")}
    if isinstance(data, list | tuple) and data and all(map(is_data_name, data)):
        return {"data": "file", "data.path": [*map(os.fspath, data)]}
    if is_rows(data):
        # Imported lazily: this module loads pyarrow.
        from rlzoo.data.saved_rows import is_repeated, save_rows, to_table

        # `may_repeat` counts identical rows as separate prompts. Turn it off if the data is just a
        # few rows repeated, because `save_rows` already numbers such rows in an extra column.
        # `may_repeat` would rename that column, and so change the data of a resumed run.
        may_repeat = may_repeat and not is_repeated(to_table(data))
        return {"data": "file", "data.path": str(save_rows(data, folder, may_repeat))}
    chosen = data_choice(data)
    if chosen["data"] == "mixture":
        raise UserError(
            "its data is a mixture, and mixtures can't be nested. List its sources alongside the "
            "others."
        )
    return chosen
