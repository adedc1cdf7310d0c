"""The names of all settings, and the full name for a short one: `kl_coef` is `algo.kl_coef`."""

import difflib
import re
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from typing import Any, cast

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.class_source import source_arguments
from rlzoo.config.folder import conf_dir
from rlzoo.config.placeholders import parse_placeholder
from rlzoo.config.signatures import is_listed, signature_of
from rlzoo.errors import UserError
from rlzoo.utils.values import Positive, leaves, value_at, value_text

OPTIONAL_KEYS = ("lr", "critic_lr", "environment", "tokenizer")  # of the top level
PART = {"weight": float, "seconds": Positive, "by_group": bool}  # see rlzoo.rewards.calling.Part
ALGORITHM_KEYS = {  # arguments that conf/ has elsewhere
    "algo.lr": "lr",
    "algo.lora": "model.lora",
    "algo.quantization": "model.quantization",
}
MAIN_KEYS = {  # short names that mean the training, whatever suites and rewards have them too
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
VALIDATION_SIZES = ("data.val_prompts", "data.num_val")  # of files; of generated questions
UNLISTED = (  # arguments that no file of conf/ has
    "coef",  # of teachers
    *("default_hp_metric", "log_graph", "prefix", "root_dir", "sub_dir"),  # of TensorBoard
)
MISSPELT = 0.88  # difflib's ratio from which a name is taken for a misspelt key
ENGINES = ("engine", "engine.vllm", "engine.transformers")  # engine=auto has the last two
PADDING = "It is that of the tokenizer, which tokenizer=DIRECTORY replaces."
END_TOKENS = "They are those of the model. Use stop=TEXT to end responses earlier."
PASSED_BY_RUN = {  # arguments that the run itself passes to constructors, and what sets them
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


def main_key(name: str, keys: Collection[str]) -> str | None:
    """The key of `MAIN_KEYS`; for either of `VALIDATION_SIZES`, the one that the data has."""
    if name in VALIDATION_SIZES or f"data.{name}" in VALIDATION_SIZES:
        sizes = [key for key in VALIDATION_SIZES if key in keys]
        return sizes[0] if len(sizes) == 1 else None
    return MAIN_KEYS.get(name)


def full_name(cfg: DictConfig, name: str) -> str | None:
    """The dotted key that a name stands for; None if there is none.

    A name may leave out the group (`kl_coef`), or what lies between group and key
    (`reward.model` for `reward.parts.classifier.model`).

    Raises:
        UserError: there are several, or the name asks for the revision of the model.
    """
    keys = list(all_keys(cfg))
    parent, _, last = name.rpartition(".")
    node = OmegaConf.select(cfg, parent) if parent in keys else None
    for argument, key in ALGORITHM_KEYS.items():
        if key in keys and name not in keys and f"{name}.".startswith(f"{argument}."):
            return key + name.removeprefix(argument)
    is_part = node is not None and parent.rpartition(".")[0].endswith(".parts")
    is_general = last == "_target_" or (is_part and last in PART)  # whatever the target is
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


def passed_by_run(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The values in `settings` that the run would replace by its own, by key."""
    values = {key: value_at(settings, key) for key in PASSED_BY_RUN}
    return {
        key: value
        for key, value in values.items()
        if value is not None and not (key.startswith("trainer.") and value is False)  # as in conf/
    }


def refuse_passed_by_run(cfg: DictConfig) -> None:
    """Raises a UserError for arguments that the run itself passes to their constructors."""
    lines = [
        f"{key}={value_text(value)} is no setting: the run passes it. {PASSED_BY_RUN[key]}"
        for key, value in passed_by_run(to_container(cfg, resolve=False)).items()
    ]
    if lines:
        raise UserError("\n".join(lines))


def follows_another(text: str) -> bool:
    """Whether the value of a key, as text, is that of other keys than a default in `sizes`."""
    return "${" in text.removeprefix("${sizes.") and parse_placeholder(text) is None


def class_keys(cfg: DictConfig) -> Iterator[str]:
    """Arguments of a user's classes of algorithm and sampler, as keys."""
    for group in ("algo", "sampler"):
        node = cfg.get(group)
        path = str(node.get("_target_", "rlzoo.")) if isinstance(node, DictConfig) else "rlzoo."
        if not is_listed(path):
            yield from (f"{group}.{name}" for name in signature_of(node).arguments)


def takes(node: Any, name: str) -> bool:
    """Whether the class of a node has an argument that its configuration does not list."""
    if not isinstance(node, DictConfig) or "_target_" not in node:
        return False
    return not is_misspelt(node, name) and name in signature_of(node).arguments


def is_misspelt(node: DictConfig, name: str) -> bool:
    """Whether the class of a node is known to have no such argument without importing it, which
    takes ten seconds.

    `argument_names` has every argument of rlzoo's classes, but only some of functions and
    libraries.
    """
    path = str(node._target_)
    if not is_listed(path) or name in argument_names():
        return False
    is_near_key = bool(difflib.get_close_matches(name, [*map(str, node)], 1, MISSPELT))
    is_own_class = path.startswith("rlzoo.") and path.rpartition(".")[2][0].isupper()
    return is_own_class or is_near_key


@cache
def argument_names() -> frozenset[str]:
    """The names of all keys in conf/, and of the arguments that have none."""
    texts = (file.read_text("utf-8") for file in conf_dir().rglob("*.yaml"))
    keys = {key for text in texts for key in re.findall(r"(\w+):", text)}
    keys |= {name for path in class_files() for name in source_arguments(path)}
    return frozenset({*keys, *UNLISTED, *(key.rpartition(".")[2] for key in PASSED_BY_RUN)})
