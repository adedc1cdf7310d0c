"""Validates every setting against the type of its argument, before anything is built.

Each key in conf/ is an argument of its node's `_target_`, so the annotations of that class serve as
the schema (see `rlzoo.config.signatures`). The types of the top-level keys of train.yaml are listed
here, and those of evaluate.yaml in `rlzoo.cli.evaluate`.
"""

import inspect
import math
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from os.path import expanduser, expandvars
from typing import Any, Literal, NamedTuple

from omegaconf import DictConfig, ListConfig, Node, OmegaConf, open_dict
from omegaconf.errors import OmegaConfBaseException

from rlzoo.config.composition import did_you_mean, near_matches
from rlzoo.config.names import (
    OPTIONAL_KEYS,
    PART,
    move_overlong_filter,
    refuse_passed_by_run,
    to_container,
)
from rlzoo.config.other_libraries import translate
from rlzoo.config.reward_presets import add_reward_presets
from rlzoo.config.secrets import protect_secrets
from rlzoo.config.signatures import HYDRA, Signature, signature_of
from rlzoo.config.source_nodes import reward_keys
from rlzoo.config.sources import expand_sources
from rlzoo.config.subclasses import keep_only_set_arguments
from rlzoo.errors import UserError, first_line
from rlzoo.loop.checks.trainer_arguments import REQUIRED, TRAINER
from rlzoo.models.adapter_paths import with_base
from rlzoo.records.effects import REWARDS
from rlzoo.rewards.inspection import ALL_RESPONSES, ONE_RESPONSE, VERL_RESPONSES
from rlzoo.utils.overriding import effective_class
from rlzoo.utils.server_split import check_server_choice, uses_servers
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import ancestors, is_node, target_of
from rlzoo.utils.values import (
    FACTORY_ARGUMENTS,
    AtLeast0,
    LearningRate,
    PathText,
    PositiveRate,
    Seed,
    Threads,
    WrongValueError,
    convert_value,
    is_path,
    refuses,
    value_text,
    without_null,
)

# The names of the GPUs in `GPUS` of rlzoo/models/gpu_specs.py.
GPU_NAMES = (
    "gb200",
    "gh200",
    "gh200_144gb",
    "gb10",
    "b200",
    "h200",
    "h200_nvl",
    "h100",
    "h100_pcie",
    "h100_nvl",
    "a100",
    "a100_40gb",
    "a40",
    "a6000",
    "l40s",
    "l4",
    "a10g",
    "t4",
    "rtx3090",
    "rtx4090",
    "rtx5090",
    "rtx_pro_6000",
)
# The type of each top-level setting: the keys of train.yaml, and the keys that choosing a `model=`
# adds.
TOP: dict[str, Any] = {
    "run_dir": PathText,
    "seed": Seed,
    "num_threads": Threads | None,
    "ckpt_path": PathText | None,
    "resume": Literal["exact", "weights"],
    "init_from": PathText | None,
    "tokenizer": PathText | None,
    "replay": PathText | None,
    "plan": bool | Literal[GPU_NAMES],
    "trial": bool,
    "debug": bool,
    "report": bool,
    "val_every": AtLeast0 | Literal["auto"],
    "pipeline": Literal["none", "one_step"],
    "lr": LearningRate,
    "critic_lr": PositiveRate,
}
# `ONE` lists the config groups that describe one object with a `_target_`. `NAMED` lists those that
# map names to several such objects.
ONE = (
    "model",
    "data",
    "reward",
    "sampler",
    "engine",
    "datamodule",
    "algo",
    "strategy",
    "trainer",
    "environment",
    "reporter",
)
NAMED = ("callbacks", "logger")
# The allowed types and ranges of optimizer and scheduler arguments. The optimizers' and schedulers'
# own annotations give no ranges.
FACTORIES = {
    **{f"algo.{name}": arguments for name, arguments in FACTORY_ARGUMENTS.items()},
}
# In Python, these arguments may be None to get a default. In a configuration, they must have
# values.
NOT_NULL = {
    "datamodule.prompts_per_epoch",
    "datamodule.responses_per_step",
    "datamodule.max_prompt_tokens",
    "datamodule.max_response_tokens",
    "datamodule.on_too_long",
    "datamodule.seed",
}
# Maps a base class's name to (its config group, advice). The advice is shown if such a class is set
# in another group.
KINDS = {
    "PolicyModule": ("algo", "an algorithm. Use algo="),
    "Sampler": ("sampler", "a sampler. Use sampler="),
    "Callback": ("callbacks", "a callback. Use +callbacks.NAME._target_="),
}
REWARD = ("reward", "a reward. Use reward=")
RESPONSES = {*VERL_RESPONSES, *ONE_RESPONSE, *ALL_RESPONSES}
REFERENCE = re.compile(r"\$\{(?:oc\.select:)?([a-zA-Z_][\w.]*)(?:,[^${}]*)?\}")
# An error message lists at most this many problems.
MAX_PROBLEMS = 6


class Value(NamedTuple):
    """A resolved config value, and the key that it comes from."""

    # The key that defines the value. For a `${...}` reference, this is the last key in the chain of
    # references.
    key: str
    value: Any  # All `${...}` references in the value are resolved.
    # Whether the value is defined at the requested key itself, and not through `${...}`.
    is_direct: bool


def check_settings(cfg: DictConfig) -> None:
    """Validates all settings, and converts each value to its type, in place.

    It also expands `~` and `$NAME` in paths, expands the sources of a mixture, and removes
    inherited defaults that would override those of a user's algorithm class.

    Raises:
        UserError: a value has a wrong type, a key is unknown, or a key is missing. One message
            lists up to `MAX_PROBLEMS` of them.
    """
    with open_dict(cfg):
        for key in ("limits", "logger", "callbacks"):
            if cfg.get(key) is None:
                cfg[key] = {}
    move_overlong_filter(cfg)
    refuse_passed_by_run(cfg)
    keep_only_set_arguments(cfg)
    expand_sources(cfg)
    add_reward_presets(cfg)
    check_sizes(cfg)
    # Problems are stored by key, so that each value is reported once.
    problems: dict[str, str] = {}
    # Check the top-level keys first, because other keys refer to them.
    for key in TOP.keys() & cfg.keys():
        value_at(cfg, key, problems)
    raise_problems(problems)
    check_values(cfg, expected_types(cfg, problems), problems)
    raise_problems(problems)
    if uses_servers(cfg.get("engine")):
        check_server_choice(cfg.engine)
    include_base_model(cfg.model)


def include_base_model(model: DictConfig) -> None:
    """Adds `model.base_model` to `model.path`, which is all that most components get."""
    if model.get("base_model") is not None and model.get("path") is not None:
        model.path = with_base(model.path, model.base_model)


def check_run_paths(cfg: DictConfig) -> None:
    """Validates and expands the paths that decide where a run may write, ahead of the others."""
    problems: dict[str, str] = {}
    keys = ("run_dir", "ckpt_path", "init_from", "replay")
    check_values(cfg, [(key, TOP[key]) for key in keys], problems)
    # The check of the run directory also reads these, since it must not move their files aside.
    inputs = (("model", "init_from"), ("datamodule", "rollouts"))
    given = [f"{group}.{name}" for group, name in inputs if cfg[group].get(name) is not None]
    check_values(cfg, [(key, PathText | None) for key in given], problems)
    raise_problems(problems)


def check_groups(cfg: DictConfig, groups: Iterable[str]) -> None:
    """Validates the given config groups, as `check_settings` does for all settings.

    Each group must be a node with a `_target_`.
    """
    add_reward_presets(cfg)
    problems: dict[str, str] = {}
    for group in groups:
        check_values(cfg, node_types(cfg, group, problems), problems)
    raise_problems(problems)


def check_sizes(cfg: DictConfig) -> None:
    """Raises a UserError if a setting refers to an undefined `sizes.*` key.

    These keys come from the selected file of conf/model.
    """
    references = set(re.findall(r"\$\{sizes\.(\w+)\}", str(to_container(cfg, resolve=False))))
    missing = sorted(references - set(map(str, cfg.get("sizes") or {})))
    if missing:
        raise UserError(
            f"The conf/model file selected by model= is missing sizes.{', sizes.'.join(missing)}. "
            "Copy `sizes:` from conf/model/hf.yaml to it, with the line `# @package _global_`, or "
            "set them as +sizes.NAME=VALUE."
        )


def raise_problems(problems: Mapping[str, str]) -> None:
    """Raises a UserError that lists the problem of each key, if there are any."""
    if problems:
        lines = [f"{key}{'' if p[0] == '=' else ' '}{p}" for key, p in problems.items()]
        more = [f"... and {len(lines) - MAX_PROBLEMS} more."] if len(lines) > MAX_PROBLEMS else []
        raise UserError("\n".join(lines[:MAX_PROBLEMS] + more))


def check_values(
    cfg: DictConfig, types: Iterable[tuple[str, Any]], problems: dict[str, str]
) -> None:
    """Converts each value to its type, or records in `problems` why it does not fit."""
    protect_secrets(cfg)
    # Collects the errors in values that other keys refer to with `${...}`. These errors are
    # reported first.
    referenced: dict[str, str] = {}
    for key, annotation in types:
        setting = value_at(cfg, key, problems)
        if setting is None:
            continue
        if holds_node(setting.value) and not (setting.is_direct and refuses(annotation)):
            continue
        try:
            value = convert_setting(annotation, setting.value)
        except WrongValueError as error:
            problem = str(error)
            if setting.is_direct:
                problems.setdefault(key, problem)
            else:
                referenced.setdefault(setting.key, f"{problem.rstrip('.')} (referenced by {key}).")
            continue
        if isinstance(value, str) and re.search(r"^~|\$", value) and is_path(annotation):
            if (path := expandvars(expanduser(value))).startswith("$"):
                name = path.partition("/")[0]
                problems[setting.key] = f"={value}: {name} is not set in the environment."
            OmegaConf.update(cfg, setting.key, path)
        elif value is not setting.value:
            OmegaConf.update(cfg, setting.key, value, merge=False)
    merged = {**referenced, **problems}
    problems.clear()
    problems.update(merged)


def convert_setting(annotation: Any, value: object) -> Any:
    """Works like `convert_value`, but also rejects NaN for arguments without an annotation."""
    converted = convert_value(annotation, value)
    if holds_nan(converted):
        raise WrongValueError(f"is {value}, which is not a number.")
    return converted


def expected_types(cfg: DictConfig, problems: dict[str, str]) -> Iterator[tuple[str, Any]]:
    """Yields (key, annotation) for every value, and adds unknown or missing keys to `problems`."""
    yield from top_level_types(cfg, problems)
    yield from limit_types(cfg, problems)
    nodes = [key for key in ONE if key in cfg and not (key == "environment" and cfg[key] is None)]
    for key in (*nodes, *reward_keys(cfg), *(f"eval.{name}" for name in cfg.get("eval") or ())):
        yield from node_types(cfg, key, problems)
    for group in NAMED:
        node = cfg.get(group)
        if not isinstance(node, DictConfig):
            problems[group] = f"must be a mapping of names, got {node!r}."
            continue
        for name in map(str, node):
            key = f"{group}.{name}"
            if value_at(cfg, key, problems, absent=None) is not None:
                yield from node_types(cfg, key, problems)


def top_level_types(cfg: DictConfig, problems: dict[str, str]) -> Iterator[tuple[str, Any]]:
    referenced = set(
        re.findall(r"\$\{(?:oc\.select:)?(\w+)", str(to_container(cfg, resolve=False)))
    )
    groups = [*TOP, "limits", *ONE, *NAMED]
    builtin = {*groups, "eval", "sizes", REWARDS}
    for key in map(str, cfg):
        # Users may add their own top-level keys if other settings refer to them with `${...}`.
        if key not in builtin and key not in referenced:
            problems[key] = f"is not a known setting.{suggest(key, groups)}"
    for key in groups:
        if key not in cfg:
            if key not in OPTIONAL_KEYS:
                problems[key] = "is required, but was deleted."
        elif key in TOP:
            yield key, TOP[key]


def limit_types(cfg: DictConfig, problems: dict[str, str]) -> Iterator[tuple[str, Any]]:
    limits = signature_of({"_target_": "rlzoo.logs.limits.Limits"}).arguments
    if not isinstance(cfg.get("limits"), DictConfig):
        problems["limits"] = f"must be null or a mapping of {', '.join(limits)}."
        return
    for name in cfg.limits:
        if name in limits:
            yield f"limits.{name}", limits[name]
        else:
            problems[f"limits.{name}"] = f"is not a known setting.{suggest(name, limits, 'limits')}"


def unknown_key_hint(key: str, name: str, arguments: Collection[str]) -> str:
    """Returns advice for a key that was added to a node whose class does not accept it."""
    if translation := translate(f"{key}.{name}", "VALUE", keys=()):
        return f" {translation}"
    return suggest(name, arguments, key) or f" Remove it with ~{key}.{name}."


def node_types(cfg: DictConfig, key: str, problems: dict[str, str]) -> Iterator[tuple[str, Any]]:
    """Yields (key, annotation) for the arguments of a `_target_` node and of its nested nodes."""
    setting = value_at(cfg, key, problems)
    # A reference such as `${model}` is checked where its value is defined.
    if setting is None or not setting.is_direct:
        return
    node = setting.value
    signature = node_signature(key, node, problems)
    if signature is None:
        return
    problems |= check_node(cfg, key, node, signature)
    for name in node:
        if name in HYDRA:
            continue
        if name not in signature.arguments and not signature.open:
            owner = node["_target_"].rpartition(".")[2]
            hint = unknown_key_hint(key, str(name), signature.arguments)
            problems[f"{key}.{name}"] = f"is not an argument of {owner}.{hint}"
            continue
        if (bounded := FACTORIES.get(key, {}).get(name)) is not None:
            yield f"{key}.{name}", bounded
            # For `lr`, skip the check against the optimizer's own annotation. That annotation does
            # not allow "auto", which becomes a number before the optimizer is built.
            if name == "lr":
                continue
        annotation = signature.arguments.get(name, Any)
        if f"{key}.{name}" in NOT_NULL:
            annotation = without_null(annotation)
        yield f"{key}.{name}", annotation
        for inner in inner_nodes(node, name):
            yield from node_types(cfg, f"{key}.{inner}", problems)


def node_signature(key: str, node: Any, problems: dict[str, str]) -> Signature | None:
    """Returns the arguments that a config node's `_target_` accepts.

    If the node is invalid, the error is added to `problems` and None is returned.
    """
    if not is_node(node):
        problems[key] = f"must be a mapping with a _target_, got {value_text(node)}."
        return None
    path = node["_target_"]
    try:
        signature = signature_of(node)
    except UserError as error:
        problems[f"{key}._target_"] = f"={error}"
        return None
    if problem := wrong_kind(key, path):
        problems[f"{key}._target_"] = problem
        return None
    if key == "trainer":
        if not any(name.startswith("lightning.") for name in signature.classes):
            problems[f"{key}._target_"] = f"={path} is not a Trainer. Use lightning.Trainer."
            return None
        missing = [name for name in REQUIRED if name not in node]
        problems |= {f"{key}.{name}": "is required, but was deleted." for name in missing}
        return Signature(signature.arguments | TRAINER, signature.open)
    # Every reward in a weighted sum also accepts the keys of `PART`, such as `weight`, which
    # `WeightedReward` reads itself.
    if re.match(rf"(reward|{REWARDS}\.[\w-]+)\.parts\.", key):
        return Signature(signature.arguments | PART, signature.open)
    return signature


def wrong_kind(key: str, path: str) -> str | None:
    """Returns an error text if a class or function is set in the wrong config group.

    An example is a sampler that is given as `algo`.
    """
    kinds = [KINDS[name] for name in ancestors(path) if name in KINDS]
    if not RESPONSES.isdisjoint(called_arguments(target_of({"_target_": path}))):
        kinds.append(REWARD)
    is_one = re.fullmatch(r"algo|sampler|(callbacks|reward\.parts)\.\w+", key)
    if not is_one or not kinds or key.partition(".")[0] in dict(kinds):
        return None
    return f"={path} is {kinds[0][1]}{path}."


def called_arguments(target: object) -> list[str]:
    """Returns the argument names of a function, or of a class's `__call__` if it has one."""
    function = effective_class(target).__call__ if isinstance(target, type) else target
    return [*call_signature(function).parameters] if inspect.isfunction(function) else []


def inner_nodes(node: DictConfig, name: str) -> Iterator[str]:
    """Yields the dotted keys of the `_target_` nodes in the argument `name`.

    Such a node is either the argument's value itself or one of its direct children.
    """
    value = node._get_node(name)
    if not isinstance(value, DictConfig) or value._is_none():
        return
    if is_node(value):
        yield name
        return
    for inner in value:
        if isinstance(value._get_node(inner), DictConfig) and is_node(value[inner]):
            yield f"{name}.{inner!s}"


def check_node(cfg: DictConfig, key: str, node: DictConfig, signature: Signature) -> dict[str, str]:
    """Checks a config node's `_partial_`, `_recursive_` and `run_dir`; returns the errors."""
    problems = {}
    if key in ONE or key.rpartition(".")[0] in NAMED:
        if key != "model" and node.get("_partial_"):
            problems[f"{key}._partial_"] = f"must be removed: {key} is instantiated at startup."
        if node.get("_recursive_") is False:
            problems[f"{key}._recursive_"] = (
                "must be removed: nested configs are always instantiated."
            )
    if key == "model" and not node.get("_partial_"):
        problems["model._partial_"] = (
            "must be true: the strategy decides when the model is instantiated."
        )
    is_rlzoo = any(name.startswith("rlzoo.") for name in signature.classes)
    writes = "run_dir" in node and "run_dir" in signature.arguments and is_rlzoo
    if writes and OmegaConf.select(cfg, f"{key}.run_dir") != cfg.get("run_dir"):
        problems[f"{key}.run_dir"] = (
            "must match run_dir, which is where resuming, plots and the summary look for its "
            "files. Set run_dir instead."
        )
    return problems


def value_at(
    cfg: DictConfig, key: str, problems: dict[str, str], absent: object = ...
) -> Value | None:
    """Returns the config value at a dotted key.

    If reading it fails, the error is added to `problems` and None is returned.

    It fails if the value is missing or cannot be resolved.

    Args:
        absent: a value for which None is returned without adding a problem.
    """
    parent_key, _, name = key.rpartition(".")
    parent = OmegaConf.select(cfg, parent_key) if parent_key else cfg
    raw = raw_node(parent, name)
    is_direct = True
    try:
        if OmegaConf.is_missing(parent, name):
            problems[key] = f"is required. Set {key}=VALUE."
            return None
        value = parent[name]
        while raw._is_interpolation():
            reference = REFERENCE.fullmatch(str(raw._value()))
            if reference is None:
                break
            group, _, name = reference[1].rpartition(".")
            origin = OmegaConf.select(cfg, group) if group else cfg
            if not isinstance(origin, DictConfig) or name not in origin.keys():
                # The referenced key does not exist, so the value is the fallback of `oc.select`.
                break
            key = reference[1]
            is_direct = False
            raw = raw_node(origin, name)
        if isinstance(value, DictConfig | ListConfig) and not is_node(value):
            value = OmegaConf.to_container(value, resolve=True, throw_on_missing=False)
    except OmegaConfBaseException as error:
        reason = f"cannot be resolved: {first_line(error)}{environment_hint(raw)}"
        # A required value that is unset (`???`) is reported once, at its own key. Keys that refer
        # to it get no error.
        is_missing = "Missing mandatory value" in reason
        if not is_missing and not any(reason in problem for problem in problems.values()):
            problems[key] = f"={raw._value()} {reason}"
        return None
    return None if value is absent else Value(key, value, is_direct)


def environment_hint(node: Node) -> str:
    """Returns a hint to write `${oc.env:HOME}` if a value has a reference such as `${HOME}`."""
    names = re.findall(r"\$\{(\w+)\}", str(node._value()))
    variable = next((name for name in names if name in os.environ), None)
    return f". To read the environment variable, use ${{oc.env:{variable}}}" if variable else ""


def raw_node(parent: DictConfig, name: str) -> Node:
    """Returns OmegaConf's node for an existing key, with `${...}` left unresolved."""
    node = parent._get_node(name)
    assert isinstance(node, Node)
    return node


def holds_node(value: object) -> bool:
    """Returns whether a value, or any item of a list, is a mapping with a `_target_`."""
    return any(map(holds_node, value)) if isinstance(value, list) else is_node(value)


def holds_nan(value: object) -> bool:
    if isinstance(value, Mapping | list):
        return any(map(holds_nan, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, float) and math.isnan(value)


def suggest(name: str, names: Iterable[str], group: str = "") -> str:
    prefix = f"{group}." if group else ""
    return did_you_mean(f"{prefix}{match}" for match in near_matches(name, names))
