"""Lists the names of all settings, and expands short names: `kl_coef` means `algo.kl_coef`."""

import difflib
import re
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from typing import Any, cast

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.algorithm_nodes import class_files, nearest_class
from rlzoo.config.class_source import source_arguments
from rlzoo.config.placeholders import parse_placeholder
from rlzoo.config.settings import add_settings, remove_setting
from rlzoo.config.signatures import is_listed, signature_of
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import leaves, value_at
from rlzoo.utils.values import Positive, value_text

# Top-level keys that a configuration may lack.
OPTIONAL_KEYS = ("lr", "critic_lr", "environment", "tokenizer")
# The keys that every reward in a weighted sum accepts, with their types. See
# rlzoo.rewards.calling.Part.
PART = {"weight": float, "seconds": Positive, "by_group": bool}
# These algorithm arguments are configured outside `algo`. Each maps to its actual key in conf/.
ALGORITHM_KEYS = {
    "algo.lr": "lr",
    "algo.lora": "model.lora",
    "algo.quantization": "model.quantization",
}
# Maps ambiguous short names to the full keys of training settings. The training setting always
# wins, even if a benchmark or a reward has a key of the same name.
MAIN_KEYS = {
    "responses_per_step": "datamodule.responses_per_step",
    "max_response_tokens": "datamodule.max_response_tokens",
    "max_responses": "limits.max_responses",
    "stop": "datamodule.stop",
    "top_k": "datamodule.top_k",
    "template": "data.template",
    "system": "data.template.system",
    "user_prefix": "data.template.user_prefix",
    "user_suffix": "data.template.user_suffix",
}
# The number of validation prompts is `val_prompts` for data files, and `num_val` for generated
# questions.
VALIDATION_SIZES = ("data.val_prompts", "data.num_val")
# Valid arguments that do not appear in any file of conf/.
UNLISTED = (
    "coef",  # an argument of the teachers in distillation
    # These are arguments of the TensorBoard logger.
    *("default_hp_metric", "log_graph", "prefix", "root_dir", "sub_dir"),
)
# A name counts as a misspelling of a key if their difflib similarity is at least this high.
MISSPELT = 0.88
# The nodes that may hold engine settings. engine=auto uses the last two.
ENGINES = ("engine", "engine.vllm", "engine.transformers")
# Hydra's own keys, such as `output_dir`, have no short names, except those of its plugins.
HYDRA_KEY = re.compile(r"hydra\.(?!sweeper\.|launcher\.)")
AMBIGUOUS = "is ambiguous"
AUTO_STRATEGY = "rlzoo.strategies.auto"
PADDING = "It comes from the tokenizer, which you can replace with tokenizer=DIRECTORY."
END_TOKENS = "They come from the model. Use stop=TEXT to end responses earlier."
# rlzoo passes these constructor arguments itself. Each maps to advice on what the user should set
# instead.
PASSED_BY_RUN = {
    "datamodule.data": "Use data=NAME or data=FILE.",
    "datamodule.source": "Use data=NAME or data=FILE.",
    "datamodule.tokenizer": "Use tokenizer=DIRECTORY.",
    "datamodule.sampler": "Use sampler=NAME.",
    "datamodule.reward": "Use reward=NAME.",
    "datamodule.engine": "Use engine=NAME.",
    "datamodule.template": "Use template=NAME.",
    "datamodule.tools": "Use environment=tools environment.tools=[MODULE.FUNCTION].",
    "datamodule.environment": "Use environment=NAME.",
    "datamodule.agent": "Use agent=MODULE.FUNCTION.",
    "datamodule.model": "Use model=NAME.",
    "datamodule.trust_remote_code": "Use model.trust_remote_code=true or false.",
    "datamodule.prefetch": "Use pipeline=one_step or pipeline=none.",
    "algo.pad_token_id": PADDING,
    "algo.teachers.teacher": "Use algo.teacher=MODEL.",
    "algo.teachers.column": "Use algo.teacher_column=NAME.",
    "algo.teachers.coef": "Use algo.teacher_coef=NUMBER.",
    "algo.teachers.temperature": "Use datamodule.temperature=NUMBER.",
    **{f"{engine}.pad_token_id": PADDING for engine in ENGINES},
    **{f"{engine}.eos_token_ids": END_TOKENS for engine in ENGINES},
    "callbacks.export.tokenizer": "Use tokenizer=DIRECTORY.",
    "reporter.run_dir": "Use run_dir=DIRECTORY.",
    "trainer.enable_progress_bar": (
        "Use +callbacks.NAME._target_=lightning.pytorch.callbacks.TQDMProgressBar."
    ),
    "trainer.enable_model_summary": (
        "Use +callbacks.NAME._target_=lightning.pytorch.callbacks.ModelSummary."
    ),
}


def all_keys(config: DictConfig) -> Iterator[str]:
    """Yields every dotted key of `config`, including inner nodes.

    Interpolations are not followed.
    """

    def walk(node: object, prefix: str) -> Iterator[str]:
        if isinstance(node, dict):
            for name, child in node.items():
                yield f"{prefix}{name}"
                yield from walk(child, f"{prefix}{name}.")

    yield from walk(to_container(config, resolve=False), "")


def to_container(cfg: DictConfig, *, resolve: bool) -> dict[str, Any]:
    """Converts a configuration to dicts and lists, with interpolations resolved or left as text."""
    return cast(dict[str, Any], OmegaConf.to_container(cfg, resolve=resolve))


def main_key(name: str, keys: Collection[str]) -> str | None:
    """Returns the full key for a short name in `MAIN_KEYS` or `VALIDATION_SIZES`, or None.

    Both names in `VALIDATION_SIZES` map to the one that the run's data has.
    """
    if name in VALIDATION_SIZES or f"data.{name}" in VALIDATION_SIZES:
        sizes = [key for key in VALIDATION_SIZES if key in keys]
        return sizes[0] if len(sizes) == 1 else None
    return MAIN_KEYS.get(name)


def full_name(cfg: DictConfig, name: str) -> str | None:
    """Returns the full dotted key for a possibly short name, or None if there is no match.

    A name may omit the group (`kl_coef`), or the levels between group and key (`reward.model` for
    `reward.parts.classifier.model`).

    Raises:
        UserError: the name is ambiguous, or it tries to set the model's revision.
    """
    keys = list(all_keys(cfg))
    parent, _, last = name.rpartition(".")
    node = OmegaConf.select(cfg, parent) if parent in keys else None
    for argument, key in ALGORITHM_KEYS.items():
        if key in keys and name not in keys and f"{name}.".startswith(f"{argument}."):
            return key + name.removeprefix(argument)
    is_part = node is not None and parent.rpartition(".")[0].endswith(".parts")
    # Some keys are valid whatever the node's class is: `_target_` itself, and the keys that all
    # summed rewards share.
    is_general = last == "_target_" or (is_part and last in PART)
    if name in (*keys, *OPTIONAL_KEYS, *PASSED_BY_RUN) or is_general or takes(node, last):
        return name
    if (main := main_key(name, keys)) in keys:
        return main
    values = dict(leaves(to_container(cfg, resolve=False)))
    matches = [
        key
        for key in keys
        if key.endswith(f".{name}" if node is None else f".{last}")
        and (node is None or key.startswith(f"{parent}."))
        and (parent or has_short_name(key, values))
    ]
    # Keys under `sizes` only hold defaults, so prefer any other match.
    matches = [key for key in matches if not key.startswith("sizes.")] or matches
    matches = [key for key in matches if not follows_another(str(values.get(key)))] or matches
    if not parent:
        arguments = added_argument_keys(cfg, name) if matches else argument_keys(cfg, name)
        matches += [key for key in arguments if key not in keys]
    # The name may add a key to a config node that is still null. An example is `lora.r` while
    # `model.lora` is null. It may also add an argument, as `optimizer.eps` does.
    if not matches and parent:
        outer = parent if parent in keys else full_name(cfg, parent)
        if outer is not None and outer not in OPTIONAL_KEYS and may_add(cfg, outer, last):
            return f"{outer}.{last}"
    if not matches and name in ("model.revision", "revision"):
        raise UserError(f"{name}= is not a setting. Specify the revision as model=NAME@REVISION.")
    if len(matches) > 1:
        raise UserError(
            f"{name}= {AMBIGUOUS}: it could mean {' or '.join(matches)}. Use the full name."
        )
    return matches[0] if matches else None


def has_short_name(key: str, values: Mapping[str, Any]) -> bool:
    """Returns whether the last part of a key may stand for it, given a run's values by key."""
    # With the default strategy, `timeout` means that of a reward or an engine.
    if key == "strategy.timeout":
        return values.get("strategy._target_") != AUTO_STRATEGY
    return not HYDRA_KEY.match(key)


def argument_keys(cfg: DictConfig, name: str) -> Iterator[str]:
    """Yields the key of `name` if the algorithm or the sampler takes that argument."""
    return (f"{group}.{name}" for group in ("algo", "sampler") if takes(cfg.get(group), name))


def added_argument_keys(cfg: DictConfig, name: str) -> Iterator[str]:
    """Yields the key of `name` if a user's sampler takes it, or a user's algorithm adds it."""
    try:
        keys = {*class_keys(cfg)}
    except UserError:
        # The validation of all settings reports a class that cannot be imported.
        return
    if f"algo.{name}" in keys and name not in source_arguments(nearest_class(cfg.algo._target_)):
        yield f"algo.{name}"
    if f"sampler.{name}" in keys:
        yield f"sampler.{name}"


def may_add(cfg: DictConfig, key: str, name: str) -> bool:
    """Returns whether the node at `key` is still unset, or its class takes the argument `name`."""
    node = value_at(to_container(cfg, resolve=False), key)
    return node is None or (isinstance(node, dict) and takes(OmegaConf.select(cfg, key), name))


def passed_by_run(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings that would be ignored because rlzoo supplies these arguments itself."""
    values = {key: value_at(settings, key) for key in PASSED_BY_RUN}
    return {
        key: value
        for key, value in values.items()
        # Ignore a Trainer flag that is False, because the files in conf/ themselves set such flags
        # to False.
        if value is not None and not (key.startswith("trainer.") and value is False)
    }


def refuse_passed_by_run(cfg: DictConfig) -> None:
    """Raises a UserError if the config sets an argument that rlzoo passes itself."""
    lines = [
        f"{key}={value_text(value)} can't be set, because rlzoo passes it automatically. "
        f"{PASSED_BY_RUN[key]}"
        for key, value in passed_by_run(to_container(cfg, resolve=False)).items()
    ]
    if lines:
        raise UserError("\n".join(lines))


def move_overlong_filter(cfg: DictConfig) -> None:
    """Turns the algorithm's `overlong_filter` into `reward.truncated=drop`, which does the same.

    Both ways to ask for it then give one record. A reward that is no sum has no such setting.
    """
    values = to_container(cfg, resolve=False)
    is_on = value_at(values, "algo.overlong_filter")
    if isinstance(is_on, bool) and value_at(values, "reward.parts") is not None:
        remove_setting(cfg.algo, "overlong_filter")
        if is_on:
            add_settings(cfg.reward, {"truncated": "drop"})


def follows_another(text: str) -> bool:
    """Returns whether an unresolved value refers to another setting.

    Placeholders and references to the defaults in `sizes` do not count.
    """
    return "${" in text.removeprefix("${sizes.") and parse_placeholder(text) is None


def class_keys(cfg: DictConfig) -> Iterator[str]:
    """Yields the dotted keys for the arguments of a user's algorithm class and sampler class."""
    for group in ("algo", "sampler"):
        node = cfg.get(group)
        path = str(node.get("_target_", "rlzoo.")) if isinstance(node, DictConfig) else "rlzoo."
        if not is_listed(path):
            yield from (f"{group}.{name}" for name in signature_of(node).arguments)


def takes(node: Any, name: str) -> bool:
    """Returns whether a node's class accepts the argument `name`, even if the node omits it."""
    if not isinstance(node, DictConfig) or "_target_" not in node:
        return False
    return not is_misspelt(node, name) and name in signature_of(node).arguments


def is_misspelt(node: DictConfig, name: str) -> bool:
    """Returns whether a node's class clearly has no argument `name`, without importing the class.

    The import would take ten seconds.

    `argument_names` lists every argument of rlzoo's classes. It lists only some arguments of
    functions and of other libraries, so for those the name must also resemble an existing key.
    """
    path = str(node._target_)
    if not is_listed(path) or name in argument_names():
        return False
    is_near_key = bool(difflib.get_close_matches(name, [*map(str, node)], 1, MISSPELT))
    is_own_class = path.startswith("rlzoo.") and path.rpartition(".")[2][0].isupper()
    return is_own_class or is_near_key


@cache
def argument_names() -> frozenset[str]:
    """Returns the names of all keys in conf/, and of the known arguments that have no key there."""
    texts = (file.read_text("utf-8") for file in conf_dir().rglob("*.yaml"))
    keys = {key for text in texts for key in re.findall(r"(\w+):", text)}
    keys |= {name for path in class_files() for name in source_arguments(path)}
    return frozenset({*keys, *UNLISTED, *(key.rpartition(".")[2] for key in PASSED_BY_RUN)})
