"""Converts YAML files of settings (`--config FILE`) into command-line overrides."""

import argparse
import io
import json
import logging
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml
from omegaconf import OmegaConf

from rlzoo.config.beside_file import locate_inputs, locate_modules
from rlzoo.config.composition import (
    compose_in_program,
    compose_node,
    expand_choices,
    search_path_of,
    setting_groups,
)
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.group_choices import (
    TEMPLATE,
    chosen_groups,
    override_key,
    without_replaced_choices,
)
from rlzoo.config.names import (
    ALGORITHM_KEYS,
    ENGINES,
    OPTIONAL_KEYS,
    full_name,
    passed_by_run,
    to_container,
)
from rlzoo.config.origins import END_OF_SAVED_RUN
from rlzoo.config.other_libraries import translate
from rlzoo.config.reward_names import SUM_SETTINGS, reward_node
from rlzoo.config.source_nodes import MIXTURE
from rlzoo.config.source_overrides import with_sources_listed
from rlzoo.config.texts import text
from rlzoo.config.yaml_limits import check_yaml, read_yaml_bytes
from rlzoo.errors import UserError, convert_text, one_line
from rlzoo.migration import SCHEMA_KEY
from rlzoo.migration.end_tokens import add_end_of_turn
from rlzoo.migration.settings import migrate_defaults, migrate_settings
from rlzoo.models.stored_paths import RunLocation
from rlzoo.records.effects import REWARDS
from rlzoo.rewards.correctness_source import deciding_parts
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import leaves, value_at
from rlzoo.utils.targets import is_node, target_of

log = logging.getLogger(__name__)

# This private-use character replaces the `$` of `${` while a file is parsed.
HIDDEN = "\ue000"
VERIFIER = "rlzoo.rewards.math.verifier.MathReward"
# This class is used when the reward is given as the name of a model.
CLASSIFIER = "rlzoo.rewards.classifier.Classifier"
# A new run does not copy these settings from a saved config.yaml. `sizes` is skipped because its
# values were already copied into the settings that refer to it.
NOT_REPEATED = ("run_dir", "ckpt_path", "plan", "trial", "sizes", "algo_fixed")
# Maps a setting to the settings that copy its value by default. For example, `algo.critic_lr`
# copies `critic_lr`.
FOLLOWING = {
    "lr": ("algo.optimizer.lr", "algo.lr"),
    "critic_lr": ("algo.critic_lr",),
    "seed": ("algo.seed", "datamodule.seed", "sampler.seed"),
    "num_threads": ("engine.num_threads",),
    "val_every": ("callbacks.validation.every",),
    "replay": ("datamodule.replay",),
    "model": ("algo.policy", *(f"{engine}.policy" for engine in ENGINES)),
    # Keep this entry after "model", because entries are applied in order. `algo.policy`, for
    # example, is recognized as a copy of `model` only while the two are equal. This entry makes
    # them differ: it turns `model.init_from` into a `${...}` reference.
    "init_from": ("model.init_from",),
    "model.path": tuple(f"{engine}.path" for engine in ENGINES),
    "model.trust_remote_code": tuple(f"{engine}.trust_remote_code" for engine in ENGINES),
    "datamodule.temperature": ("algo.temperature",),
    "datamodule.max_prompt_tokens": tuple(f"{engine}.max_prompt_tokens" for engine in ENGINES),
    "datamodule.max_response_tokens": tuple(f"{x}.max_response_tokens" for x in ("algo", *ENGINES)),
    "trainer.accelerator": ("engine.accelerator",),
    "trainer.precision": tuple(f"{engine}.precision" for engine in ENGINES),
    "trainer.num_nodes": ("strategy.nodes",),
    "trainer.devices": (
        "strategy.devices",
        "environment.processes",
        *(f"{engine}.processes" for engine in ENGINES),
    ),
    "eval": ("callbacks.validation.suites",),
}
# These rewards copy the length limit by default.
LENGTH_REWARDS = ("rlzoo.rewards.parts.soft_overlong", "rlzoo.rewards.parts.cosine")
# A configuration may lack these settings, which others copy.
MAY_BE_ABSENT = ("eval", "environment.target")


def is_choice(key: str, value: Any) -> bool:
    """Returns whether a setting selects a file of a config group, as `engine="vllm"` does."""
    folder = conf_dir() / key.replace("@", "/").replace(".", "/")
    is_list = isinstance(value, list | tuple) and all(
        isinstance(x, str | os.PathLike) for x in value
    )
    is_name = isinstance(value, str | os.PathLike) or (is_list and key in ("eval", "logger"))
    return is_name and folder.is_dir()


def expand_config_file(arguments: Sequence[str]) -> list[str]:
    """Expands `--config FILE` and `reward=[NAME,NAME]` in a command line into plain overrides.

    Raises:
        UserError: the file does not exist, or does not contain a mapping of settings.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config", action="append", default=[], type=Path)
    known, others = parser.parse_known_args(arguments)
    for file in reversed(known.config):
        with search_path_of(others):
            others = with_file(file, others)
    return expand_rewards(others)


def group_of(key: str) -> str:
    """Returns the config group that a key belongs to. A top-level key is its own group."""
    path = key.replace(".", "/")
    is_template = f"{path}/".startswith((f"{TEMPLATE}/", "template/"))
    return TEMPLATE if is_template else path.partition("/")[0]


def expand_rewards(overrides: Sequence[str]) -> list[str]:
    """Expands `reward=[NAME,NAME]` into one override for each setting of the summed reward.

    The new overrides come first. So the user's other reward settings take precedence wherever they
    stand, as they do over a file of conf/reward. Only the last choice of each group is kept.
    """
    defaults = []
    others = []
    for override in without_replaced_choices(overrides):
        key, _, value = override.partition("=")
        names = value.strip("'\"")
        # This does not match a sweep over several lists, whose jobs are expanded one by one.
        if key.lstrip("+") != "reward" or not re.fullmatch(r"\[[^][]*\]", names):
            others.append(override)
            continue
        with search_path_of(overrides):
            settings = sum_rewards(listed_rewards(names))
        others.append(f"reward={text(settings.pop('reward'))}")
        if settings.get("reward.parts.accuracy"):
            # Hydra would merge a user's function `accuracy` with the verifier's arguments.
            defaults.append("++reward.parts.accuracy=null")
            settings["reward.parts.accuracy"].setdefault("weight", 1.0)
        defaults += [f"++{setting}={text(x)}" for setting, x in settings.items()]
    return [*defaults, *others]


def listed_rewards(value: str) -> list[str]:
    with suppress(yaml.YAMLError):
        names = yaml.safe_load(value)
        if names and all(isinstance(name, str) for name in names):
            return [*names]
    raise UserError(f"reward={value} must list names, as in reward=[math,MODULE.FUNCTION].")


def sum_rewards(rewards: Sequence[str | tuple[str, dict[str, Any]]]) -> dict[str, Any]:
    """Returns the settings for a reward that is the sum of `rewards`.

    Args:
        rewards: each item is a name that `reward=` accepts, or a pair of a name and a node with
            `_target_`.
    """
    parts = dict[str, Any]()
    functions = dict[str, Any]()
    named = list[str]()
    for i, reward in enumerate(rewards):
        nodes, verdict = part_nodes(reward, f"reward_{i}")
        for key, node in nodes.items():
            name = key if key not in parts else f"{key}_{i}"
            parts[name] = node if node or name == key else verifier_node()
            if verdict in (key, ""):
                functions[name] = function_of(node or {"_target_": VERIFIER})
            if key == verdict:
                named.append(name)
    deciding = deciding_parts(functions, named)
    settings: dict[str, Any] = {"reward": "math", "reward.verdict": deciding}
    if "accuracy" not in parts:
        settings["reward.parts.accuracy"] = None
    return settings | {f"reward.parts.{name}": node for name, node in parts.items() if node}


def verifier_node() -> dict[str, Any]:
    """Returns the math verifier's config node, for use under another name in a reward sum."""
    node: dict[str, Any] = to_container(compose_node("reward", "math"), resolve=False)
    return dict(node["parts"]["accuracy"])


def function_of(node: Mapping[str, Any]) -> Any:
    """Returns the function, class or object that a reward node names.

    Returns None for a classifier, and for a target that cannot be imported. The validation of all
    settings reports the import error later.
    """
    try:
        target = None if node["_target_"] == CLASSIFIER else target_of(node)
    except UserError:
        return None
    # If the user passed a reward object, the `_target_` is a wrapper from
    # `rlzoo.records.local.node`, which holds the object in `instance`.
    return getattr(target, "instance", target)


def part_nodes(reward: str | tuple[str, dict[str, Any]], model: str) -> tuple[dict[str, Any], str]:
    """Returns a reward's terms as config nodes, and the name of the term that judges correctness.

    The name is empty if the reward does not say which part decides correctness.

    Args:
        model: the name to give the part if the reward is a classifier or a reward model.
    """
    if not isinstance(reward, str):
        return dict([reward]), ""
    if reward == "math":
        # None leaves the `accuracy` node from conf/reward/math.yaml unchanged.
        return {"accuracy": None}, "accuracy"
    if "/" in reward:
        return {model: {"_target_": CLASSIFIER, "model": reward}}, ""
    chosen = to_container(reward_node(reward), resolve=False)
    # The reward is a single function, not a weighted sum of several.
    if "parts" not in chosen:
        return {chosen["_target_"].rpartition(".")[2]: chosen}, ""
    return {key: node for key, node in chosen["parts"].items() if node}, chosen["verdict"]


def read_settings(file: Path) -> dict[str, Any]:
    """Reads a YAML file of settings, and leaves its `${...}` references unresolved."""
    try:
        content = read_yaml_bytes(file.expanduser())
        lines = content.decode(json.detect_encoding(content))
        # Accept text that was copied from a web page: remove a surrounding code fence, and replace
        # no-break spaces after keys.
        lines = re.sub(r"\A\s*```.*\n|\n```\s*\Z", "", lines)
        lines = re.sub(r"(?m)^([ \t]*[\w./@]+:)\xa0", r"\1 ", lines)
        check_yaml(lines, file)
        # Hide `${`, because OmegaConf rejects a text in which `${` does not start a valid
        # reference.
        loaded = OmegaConf.load(io.StringIO(lines.replace("${", f"{HIDDEN}{{")))
        settings = show_dollars(OmegaConf.to_container(loaded))
    except UnicodeDecodeError as error:
        raise UserError(
            f"--config {file} cannot be read ({error}). {convert_text(file)}"
        ) from error
    except (OSError, yaml.YAMLError) as error:
        raise UserError(f"--config {file} cannot be read: {one_line(error)}") from error
    if not settings or not isinstance(settings, dict):
        raise UserError(
            f"--config {file} must be a YAML mapping with lines such as `algo: grpo` and `lr: "
            "1.0e-6`."
        )
    return settings


def show_dollars(node: Any) -> Any:
    if isinstance(node, dict):
        return {show_dollars(name): show_dollars(value) for name, value in node.items()}
    if isinstance(node, list):
        return [show_dollars(item) for item in node]
    return node.replace(HIDDEN, "$") if isinstance(node, str) else node


def with_file(file: Path, arguments: Sequence[str]) -> list[str]:
    """Prepends the settings of a YAML file to a command line, as overrides.

    The file's settings are dropped for config groups that `arguments` select themselves.

    A handwritten file has group choices (`algo: grpo`) and single settings (`lr: 1e-6`). The saved
    config.yaml of a run has whole nodes, which replace those in conf/. Its `run_dir` is left out.
    """
    settings = read_settings(file)
    schema = settings.pop(SCHEMA_KEY, None)
    if all(is_node(settings.get(x)) for x in ("algo", "model", "trainer")):
        migrate_defaults(settings, schema)
        add_end_of_turn(settings)
        return with_saved_settings(repeated_settings(settings, file.expanduser()), arguments)
    settings = locate_inputs(with_sources_listed(settings), file.expanduser().parent)
    locate_modules(settings, file.expanduser())
    referenced = re.findall(r"\$\{(?:oc\.select:)?(\w+)", f"{settings} {arguments}")
    overrides = []
    for key, value in leaves(with_classes_chosen(settings), whole="_target_"):
        if is_choice(key, value):
            overrides.append(f"{key.replace('.', '/')}={text(value)}")
        elif key.partition(".")[0] in referenced or may_be_added(key):
            overrides.append(f"++{key}={text(value)}")
        else:
            # Without `++`, an unknown key gives an error with suggestions, as on the command line.
            overrides.append(f"{key}={text(value)}")
    return [*without_groups(overrides, chosen_groups(arguments)), *arguments]


def with_classes_chosen(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Rewrites the node of an algorithm, sampler or reward as a choice, and its arguments.

    Hydra would merge the node with the arguments of the default class. It still merges with a
    recipe's node, whose arguments are wanted.
    """
    chosen = {}
    for key, value in settings.items():
        if key in ("algo", "sampler") and is_node(value) and "experiment" not in settings:
            chosen[key] = value["_target_"]
            chosen |= {f"{key}.{name}": x for name, x in value.items() if name != "_target_"}
        elif key == "reward" and is_single_reward(value):
            arguments = dict(value)
            chosen[key] = arguments.pop("_target_")
            for name, argument in arguments.items():
                owner = key if name in SUM_SETTINGS else "reward.parts.custom"
                chosen[f"{owner}.{name}"] = argument
        else:
            chosen[key] = value
    return chosen


def is_single_reward(value: Any) -> bool:
    """Returns whether a value is the node of a reward other than a weighted sum."""
    if not is_node(value) or "parts" in value:
        return False
    bases = getattr(function_of(value), "__mro__", ())
    return all(base.__name__ != "WeightedReward" for base in bases)


def without_groups(overrides: Sequence[str], groups: Collection[str]) -> list[str]:
    """Drops the overrides that select one of `groups` or set one of their keys."""
    if not groups:
        return [*overrides]
    keys = [override_key(override) for override in overrides]
    known = {*setting_groups(), TEMPLATE}
    if any(group_of(key) not in known or key in ALGORITHM_KEYS for key in keys):
        # Expand short names such as `kl_coef` to find their config groups. That needs a config, so
        # compose one from the groups and classes that the overrides select.
        classes = [x for x in overrides if "_target_" in x]
        choices = expand_rewards([*chosen_groups(overrides).values(), *classes])
        cfg = compose_in_program([*choices, "run_dir=unused"], "train")
        keys = [key if "/" in key or key in known else full_name(cfg, key) or key for key in keys]
    return [x for x, key in zip(overrides, keys, strict=True) if group_of(key) not in groups]


def with_saved_settings(settings: dict[str, Any], arguments: Sequence[str]) -> list[str]:
    """Prepends a saved run's settings to a command line, as overrides.

    It works like `with_file`, and takes the result of `repeated_settings`.
    """
    chosen = chosen_groups(arguments)
    if "experiment" in chosen:
        raise UserError(
            f"{chosen['experiment']} has no effect with a run's config.yaml, which already "
            "contains every setting. Remove --config or experiment=."
        )
    replaced = {*chosen}
    warn_of_kept_groups(chosen)
    if "data" in chosen:
        replaced.add(REWARDS)
    has_agent = any(line.startswith("agent=") for line in arguments)
    if has_agent and not is_agent_node(settings.get("environment")):
        replaced.add("environment")
    if "algo" in chosen and was_supervised(settings) != chooses_sft(chosen["algo"]):
        # Switching to or from SFT also replaces the saved `datamodule` and `callbacks`, because
        # conf/algo/sft.yaml selects its own.
        replaced |= {"datamodule", "callbacks"}
    # Hydra cannot select a template file when `data` is passed as a whole node, so insert the
    # template here.
    if TEMPLATE in chosen and "data" not in chosen:
        template = compose_node("data", "file", [chosen[TEMPLATE]]).template
        for key in data_keys(settings):
            value_at(settings, key)["template"] = to_container(template, resolve=False)
        arguments = [x for x in arguments if TEMPLATE not in chosen_groups([x])]
    sizes = size_overrides(settings["model"].get("path"), replaced)
    settings = {name: value for name, value in settings.items() if name not in replaced}
    groups = [name for name in settings if (conf_dir() / name).is_dir()]
    # Delete each group's default option. `eval` is skipped, because it has no default.
    overrides = [f"~{name}" for name in groups if name != "eval"]
    overrides += [f"+{name}={text(settings.pop(name))}" for name in groups]
    overrides += [f"++{key}={text(value)}" for key, value in leaves(settings, whole="_target_")]
    return [*overrides, *sizes, END_OF_SAVED_RUN, *arguments]


def was_supervised(settings: Mapping[str, Any]) -> bool:
    return "batch_size" in (settings.get("datamodule") or ())


def chooses_sft(choice: str) -> bool:
    """Returns whether an `algo=` override names SFT or a subclass of it."""
    return "algo=sft" in expand_choices([choice.replace("'", "")])


def data_keys(settings: Mapping[str, Any]) -> list[str]:
    """Returns the dotted key of each data set that a saved run trained on."""
    sources = value_at(settings, "data.sources")
    is_mixture = value_at(settings, "data._target_") == MIXTURE
    return [f"data.sources.{name}.data" for name in sources] if is_mixture else ["data"]


def warn_of_kept_groups(chosen: Mapping[str, str]) -> None:
    """Warns if a saved run keeps its sampler or reward, although a chosen file names another."""
    for group, choice in chosen.items():
        name = choice.partition("=")[2].strip("'")
        files = (file for file in (conf_dir() / group).glob("*.yaml") if file.stem == name)
        content = "".join(file.read_text("utf-8") for file in files)
        for other, option in re.findall(r"- override /(sampler|reward)\S*: (\w+)", content):
            if other not in chosen:
                log.warning(
                    f"{choice} defaults to {other}={option}, but the {other} saved in --config "
                    f"takes precedence. To switch, pass {other}={option}."
                )


def size_overrides(model_path: str, replaced: set[str]) -> list[str]:
    """Returns overrides that add or remove the `sizes` node when a saved run is repeated.

    That node holds the model's default sizes.

    `sizes` comes with a file of conf/model. It is needed only if a newly selected group refers to
    it.
    """
    are_read = bool(replaced & {"datamodule", "callbacks"})
    if "model" in replaced:
        return [] if are_read else ["~sizes"]
    if not are_read:
        return []
    cfg = compose_in_program([f"model={text(model_path)}", "run_dir=unused"], "train")
    return [f"+sizes={text(to_container(cfg.sizes, resolve=False))}"]


def may_be_added(key: str) -> bool:
    """Returns whether a key in a settings file may be added if the configuration lacks it.

    Optional keys may be added, and so may dotted keys that are not settings of verl.
    """
    return key in OPTIONAL_KEYS or ("." in key and translate(key, "", ()) is None)


def repeated_settings(saved: dict[str, Any], file: Path = Path("config.yaml")) -> dict[str, Any]:
    """Returns the settings of a saved config.yaml that a new run copies."""
    location = replace(RunLocation.from_file(file, saved), prefers_here=True)
    settings: dict[str, Any] = location.relocate(saved, output_dir="${run_dir}")
    settings["trainer"]["strategy"] = "${strategy}"
    for change in migrate_settings(settings):
        log.warning(f"Another version of rlzoo wrote {file}. {change}")
    if "sources" in (settings.get("data") or ()):
        # For a mixture of data sets, the saved template is only a copy of the first data set's
        # template.
        settings["data"].pop("template", None)
    # Drop the arguments that rlzoo always supplies itself. Their saved values had no effect on the
    # saved run.
    for key in passed_by_run(settings):
        parent, _, last = key.rpartition(".")
        del value_at(settings, parent)[last]
    for key, source in [*default_references(settings)]:
        restore_reference(settings, key, source)
    score = f"val/avg_at_{value_at(settings, 'datamodule.val_responses')}"
    if value_at(settings, "callbacks.checkpoint.monitor") == score:
        settings["callbacks"]["checkpoint"]["monitor"] = "val/avg_at_${datamodule.val_responses}"
    return {name: value for name, value in settings.items() if name not in NOT_REPEATED}


def default_references(settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields each key of a saved run that may copy another setting, and that setting's key."""
    for source, keys in FOLLOWING.items():
        yield from ((key, source) for key in keys)
    if was_supervised(settings):
        yield "algo.scheduler.num_training_steps", "limits.max_updates"
    for key in data_keys(settings):
        yield f"{key}.environment", "environment.target"
    for name in settings.get("eval") or ():
        if "path" in (settings["eval"][name] or ()):
            yield f"eval.{name}.data.test_path", f"eval.{name}.path"
        yield f"eval.{name}.data.environment", "environment.target"
    for reward in ("reward", *(f"{REWARDS}.{name}" for name in settings.get(REWARDS) or ())):
        parts = f"{reward}.parts"
        yield f"{parts}.judge.seed", "seed"
        for name in ("accuracy", "code", "vote"):
            yield f"{parts}.{name}.processes", "trainer.devices"
        for name in value_at(settings, parts) or ():
            if value_at(settings, f"{parts}.{name}._target_") in LENGTH_REWARDS:
                yield f"{parts}.{name}.max_length", "datamodule.max_response_tokens"


def restore_reference(settings: dict[str, Any], key: str, source: str) -> None:
    """Turns the setting `key` into a `${...}` reference to `source` if their values are equal."""
    parent, _, last = key.rpartition(".")
    node = value_at(settings, parent)
    if not isinstance(node, dict) or last not in node or node[last] != value_at(settings, source):
        return
    if source.startswith("eval."):
        # A suite's node is also used outside its configuration, so this reference is relative.
        node[last] = "${..path}"
    elif source in MAY_BE_ABSENT:
        node[last] = f"${{oc.select:{source},null}}"
    elif source.partition(".")[0] in settings:
        node[last] = f"${{{source}}}"
