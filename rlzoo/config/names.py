"""The names of all settings, and the full name for a short one: `kl_coef` is `algo.kl_coef`."""

from collections.abc import Iterator
from typing import Any, cast

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.placeholders import AT_MOST, NUM_VALIDATED, PASSES
from rlzoo.config.signatures import signature_of
from rlzoo.config.texts import UNLESS_TRAINED
from rlzoo.errors import UserError
from rlzoo.values import leaves

OPTIONAL_KEYS = ("lr", "critic_lr", "environment", "tokenizer")  # of the top level
ALGORITHM_KEYS = {"algo.lr": "lr", "algo.lora": "model.lora"}  # arguments that conf/ has elsewhere
MAIN_KEYS = {  # short names that mean the training, whatever suites and rewards have them too
    "responses_per_step": "datamodule.responses_per_step",
    "max_response_tokens": "datamodule.max_response_tokens",
    "max_responses": "limits.max_responses",
    "stop": "datamodule.stop",
    "system": "data.template.system",
    "user_prefix": "data.template.user_prefix",
    "user_suffix": "data.template.user_suffix",
}


def all_keys(config: DictConfig) -> Iterator[str]:
    """Every dotted key of `config`, nodes included; interpolations are not followed."""

    def walk(node: object, prefix: str) -> Iterator[str]:
        if isinstance(node, dict):
            for name, child in node.items():
                yield f"{prefix}{name}"
                yield from walk(child, f"{prefix}{name}.")

    yield from walk(to_container(config, resolve=False), "")


def to_container(cfg: DictConfig, *, resolve: bool) -> dict[str, Any]:
    """A configuration as dicts and lists, with interpolations resolved or as text."""
    return cast(dict[str, Any], OmegaConf.to_container(cfg, resolve=resolve))


def full_name(cfg: DictConfig, name: str) -> str | None:
    """The dotted key that a name stands for; None if there is none.

    A name may leave out the group (`kl_coef`), or what lies between group and key
    (`reward.model` for `reward.parts.classifier.model`).

    Raises:
        UserError: there are several, or the name asks for the revision of the model.
    """
    keys = list(all_keys(cfg))
    values = dict(leaves(to_container(cfg, resolve=False)))
    parent, _, last = name.rpartition(".")
    node = OmegaConf.select(cfg, parent) if parent in keys else None
    for argument, key in ALGORITHM_KEYS.items():
        if key in keys and name not in keys and f"{name}.".startswith(f"{argument}."):
            return key + name.removeprefix(argument)
    if name in (*keys, *OPTIONAL_KEYS) or last == "_target_" or takes(node, last):
        return name
    if MAIN_KEYS.get(name) in keys:
        return MAIN_KEYS[name]
    matches = [
        key
        for key in keys
        if key.endswith(f".{name}" if node is None else f".{last}")
        and (node is None or key.startswith(f"{parent}."))
    ]
    matches = [key for key in matches if not key.startswith("sizes.")] or matches  # defaults
    matches = [key for key in matches if not follows_another(str(values.get(key)))] or matches
    if not matches and not parent:
        groups = [group for group in ("algo", "sampler") if takes(cfg.get(group), last)]
        matches = [f"{group}.{name}" for group in groups]
    if not matches and parent:  # lora.r, where model.lora is null
        outer = parent if parent in keys else full_name(cfg, parent)
        if outer in values and values[outer] is None and outer not in OPTIONAL_KEYS:
            return f"{outer}.{last}"
    if not matches and name in ("model.revision", "revision"):
        raise UserError(f"{name}= is no setting. Write the revision as model=NAME@REVISION.")
    if len(matches) > 1:
        raise UserError(f"{name}= may be {' or '.join(matches)}. Give the full name.")
    return matches[0] if matches else None


def follows_another(text: str) -> bool:
    """Whether the value of a key, as text, is that of other keys than a default in `sizes`."""
    resolvers = (NUM_VALIDATED, AT_MOST, PASSES, UNLESS_TRAINED)
    return "${" in text.removeprefix("${sizes.") and not any(
        resolver.fullmatch(text) for resolver in resolvers
    )


def class_keys(cfg: DictConfig) -> Iterator[str]:
    """Arguments of the classes of algorithm and sampler, as keys."""
    for group in ("algo", "sampler"):
        node = cfg.get(group)
        if isinstance(node, DictConfig) and "_target_" in node:
            yield from (f"{group}.{name}" for name in signature_of(node).arguments)


def takes(node: Any, name: str) -> bool:
    """Whether the class of a node has an argument that its configuration does not list."""
    is_node = isinstance(node, DictConfig) and "_target_" in node
    return is_node and name in signature_of(node).arguments
