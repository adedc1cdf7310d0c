"""Compares the settings of a resumed run with those that it had."""

import re
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from rlzoo.compatibility import present_name
from rlzoo.config.omitted import fill_omitted
from rlzoo.config.reward_arguments import is_free_on_resume
from rlzoo.values import leaves, value_at

# Which settings may change when a run resumes. The first pattern that matches a key counts. A data
# module has the rules for its arguments in `fixed_on_resume` and `free_on_resume`, and a reward
# as `rlzoo.config.reward_arguments` describes.
#   fixed: may not change     weights: may change with resume=weights, as all keys not listed here
#   free: may change          rounding: may change, and results are equal up to rounding
#   optimizer: as weights; the state of the optimizer holds the old value
RULES = (
    ("free", "*run_dir"),
    ("fixed", "sampler.*|seed|init_from|algo._target_|datamodule._target_|model._target_"),
    ("fixed", "sizes.prompts_per_epoch|sizes.responses_per_step|model.quantization"),
    ("weights", "algo.scheduler.num_*"),  # of transformers, whose schedules are not saved
    ("optimizer", "algo.optimizer*|algo.scheduler*|algo.lr|algo.critic_lr"),
    ("weights", "sizes.max_response_tokens|sizes.max_solution_tokens"),
    ("weights", "data.sources.*.weight|data.weights*|data.*max_image_pixels"),
    ("weights", "trainer.accelerator|trainer.precision|trainer.gradient_clip_*"),
    ("weights", "engine*.dtype|engine*.precision|engine*.kv_cache_dtype|engine*.options*"),
    ("rounding", "num_threads|model.attention|engine*max_rows|algo.tokens_per_microbatch"),
    ("rounding", "trainer.deterministic|trainer.benchmark"),
    ("free", "ckpt_path|resume|debug|trial|plan|report*|val_every|eval*|sizes.*|limits.*|logger*"),
    ("free", "hydra.*|callbacks*|trainer*|algo.max_logprob_gap|algo.max_skipped_updates"),
    # Compared by fingerprints of the prompts, rollouts and weights.
    ("free", "data.*|replay|model.path|tokenizer"),
    ("free", "model.trust_remote_code"),
    ("free", "model.gradient_checkpointing|environment.processes"),
    # Compared once they are built.
    ("free", "engine*|strategy._target_|strategy.stage|strategy.timeout"),
)
ABSENT = "absent"  # stands for the value of a missing key
FIXED_ARGUMENTS = "algo_fixed"  # key of the top level: what the class itself passes to its parent


def describe_changes(
    changed: Mapping[str, tuple[Any, Any]], datamodule: object, settings: Mapping[str, Any]
) -> dict[str, list[str]]:
    """`key: old -> new` of changed settings, by their rule.

    Args:
        datamodule: of the run, or its class.
        settings: of this run, not those of the checkpoint.
    """
    texts: dict[str, list[str]] = {rule: [] for rule, _ in RULES}
    for key, (old, new) in changed.items():
        texts[change_rule(key, datamodule, settings)].append(
            f"{key}: {format_value(old)} -> {format_value(new)}"
        )
    return texts


def refusal(texts: Mapping[str, list[str]], source: Path, exact: bool) -> str:
    """The message for changes that a resumed run may not have; empty if it may have them all.

    Args:
        texts: see `describe_changes`.
        source: the checkpoint or run directory.
        exact: False with `resume=weights`, where more settings may change.
    """
    refused = texts["fixed"] + (texts["optimizer"] + texts["weights"] if exact else [])
    if not refused:
        return ""
    fixes = ["Use the values on the left"]
    if not texts["fixed"]:
        fixes.append("add resume=weights, which allows them and starts the optimizer anew")
    fixes.append("start a new run_dir from the weights alone: init_from=CHECKPOINT")
    lines = "".join(f"\n  {text}" for text in refused)
    return (
        f"The run of {source} cannot be resumed{'' if exact else ' from its weights'},"
        f" because these settings have changed:{lines}\n{', or '.join(fixes)}."
    )


def change_rule(key: str, datamodule: object, settings: Mapping[str, Any]) -> str:
    """The rule for a key; without a data module, none of its arguments is free.

    Args:
        settings: of this run, with the `_target_`s of its rewards.
    """
    if is_free_on_resume(key, settings):
        return "free"
    if key.startswith("datamodule."):
        argument = key.split(".")[1]
        if argument in getattr(datamodule, "fixed_on_resume", ()):
            return "fixed"
        if argument in getattr(datamodule, "free_on_resume", ()):
            return "free"
    for rule, patterns in RULES:
        if any(fnmatchcase(key, pattern) for pattern in patterns.split("|")):
            return rule
    return "weights"


def changed_settings(
    before: Mapping[str, Any],
    after: Mapping[str, Any],
    old_overrides: Sequence[str] = (),
    overrides: Sequence[str] = (),
) -> dict[str, tuple[Any, Any]]:
    """Old and new values of the keys that differ between the records of two runs.

    A key that only one record has counts if `fill_omitted` knows what its absence stands for, or if
    an override of the command line names it. Otherwise only the version of rlzoo differs, or one
    record is of a Trainer.
    """
    before, after = fill_omitted(with_fixed_arguments(before), with_fixed_arguments(after))
    return changed_values(before, after, old_overrides, overrides)


def changed_values(
    before: Mapping[str, Any],
    after: Mapping[str, Any],
    old_overrides: Sequence[str] = (),
    overrides: Sequence[str] = (),
) -> dict[str, tuple[Any, Any]]:
    """`changed_settings` of records that are filled already."""
    both = (old_overrides, overrides)
    old_deleted, deleted = ([x for x in each if x.startswith("~")] for each in both)
    changed = {}
    for key in dict.fromkeys([*dict(leaves(before)), *dict(leaves(after))]):
        old = value_at(before, key, ABSENT)
        new = value_at(after, key, ABSENT)
        if isinstance(old, str) and old != new:  # this run may use a released name too
            old = present_name(old)
        if old == new or all(value in (None, ABSENT) for value in (old, new)):
            continue
        if old == ABSENT and not is_overridden(key, [*overrides, *old_deleted]):
            continue
        if new == ABSENT and not is_overridden(key, [*old_overrides, *deleted]):
            continue
        if isinstance(old, Mapping) and isinstance(new, str) and new != ABSENT:
            continue  # conf/ has a node where a constructor takes an import path
        changed[key] = old, new
    return changed


def with_fixed_arguments(record: Mapping[str, Any]) -> dict[str, Any]:
    """A record whose node `algo` has all arguments of the algorithm, whoever has passed them."""
    merged = dict(record)
    merged["algo"] = {**merged.pop(FIXED_ARGUMENTS, {}), **record.get("algo", {})}
    return merged


def without_followers(
    changed: Mapping[str, tuple[Any, Any]], written: dict[str, Any]
) -> dict[str, tuple[Any, Any]]:
    """The changes, without those of keys that follow another one.

    Args:
        written: the settings with their `${...}`.
    """
    return {
        key: pair for key, pair in changed.items() if changed.get(source_of(key, written)) != pair
    }


def source_of(key: str, raw: dict[str, Any]) -> str:
    """The key that this one, or a node above it, refers to with `${...}`; empty if none."""
    parts = key.split(".")
    node: Any = raw
    for depth, part in enumerate(parts, start=1):
        node = node.get(part) if isinstance(node, Mapping) else None
        reference = re.fullmatch(r"\$\{([\w.]+)\}", node) if isinstance(node, str) else None
        if reference:
            return ".".join([reference.group(1), *parts[depth:]])
    return ""


def is_overridden(key: str, overrides: Iterable[str]) -> bool:
    """Whether an override names a key or a node above it. Choices of config groups do not count."""
    names = [override.lstrip("+~").partition("=")[0] for override in overrides]
    return any(key == name or ("." in name and key.startswith(f"{name}.")) for name in names)


def format_value(value: Any) -> str:
    if isinstance(value, Mapping):
        return str(value.get("_target_", "{...}"))
    return "null" if value is None else str(value)
