"""Compares the settings of a resumed run with those that it had."""

import re
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import yaml
from omegaconf import DictConfig

from rlzoo.compatibility import present_name
from rlzoo.compatibility.defaults import released_gvm_settings
from rlzoo.config.composition import overrides_given
from rlzoo.config.folder import conf_dir
from rlzoo.config.names import to_container
from rlzoo.config.placeholders import parse_placeholder
from rlzoo.config.program import names_given
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import read_settings
from rlzoo.targets import ancestors, target_of
from rlzoo.values import leaves, value_at

# Which settings may change when a run resumes. The first pattern that matches a key counts. A data
# module has the rules for its arguments in `fixed_on_resume` and `free_on_resume`.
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
    ("weights", "data.sources.*.weight|data.weights*"),
    ("weights", "trainer.accelerator|trainer.precision|trainer.gradient_clip_*"),
    ("weights", "engine*.dtype|engine*.precision|engine*.kv_cache_dtype|engine*.options*"),
    ("rounding", "num_threads|model.attention|engine*max_rows|algo.tokens_per_microbatch"),
    ("rounding", "trainer.deterministic|trainer.benchmark"),
    ("free", "ckpt_path|resume|debug|trial|plan|report*|val_every|eval*|sizes.*|limits.*|logger*"),
    ("free", "hydra.*|callbacks*|trainer*|algo.max_logprob_gap|algo.max_skipped_updates"),
    # Compared by fingerprints of the prompts, rollouts and weights.
    ("free", "data.*|replay|model.path|tokenizer"),
    ("free", "model.trust_remote_code"),
    ("free", "model.gradient_checkpointing|reward*.num_workers|reward*.processes"),
    ("free", "reward*.seconds_per_answer|reward*.memory_mb|reward*.recycle_after|reward*.seconds"),
    ("free", "reward.on_verifier_trouble|reward.max_unverifiable|reward*.seconds_per_program"),
    ("free", "reward*.address|reward*.cache|reward*.concurrency|reward*.timeout|reward*.api_key_*"),
    ("free", "reward*.max_requests|reward*.max_tokens"),
    # Compared once they are built.
    ("free", "engine*|strategy._target_|strategy.stage|strategy.timeout"),
)
ABSENT = "absent"  # stands for the value of a missing key


def check_saved_config(cfg: DictConfig) -> None:
    """Raises a UserError if the run directory shows that a run cannot be resumed with these
    settings.

    `rlzoo.launch.resume.check_changes` compares the others later: those that depend on the model,
    the data or the machine.
    """
    path = Path(cfg.run_dir if cfg.ckpt_path in ("last", "auto") else cfg.ckpt_path).expanduser()
    folder = path if (path / "checkpoints").is_dir() else path.parent.parent
    if not any(folder.glob("checkpoints/*.ckpt")):
        return
    messages = []
    for file in sorted(folder.glob("config*.yaml")):  # of the start and of each resume
        before = read_settings(file)
        changed = differences(before, cfg, [], overrides_given())
        for name in released_sampler_settings(cfg, before):
            changed.pop(f"sampler.{name}", None)
        known = {key: pair for key, pair in changed.items() if not is_automatic(cfg, key, pair[1])}
        texts = describe_changes(known, target_of(cfg.datamodule))
        messages.append(refusal(texts, folder, cfg.resume == "exact"))
    if messages and all(messages):
        raise UserError(messages[-1])


def released_sampler_settings(cfg: DictConfig, before: Mapping[str, Any]) -> dict[str, Any]:
    """The values that a run of a released version keeps for the keys of GVM that nobody sets.

    Args:
        before: the configuration of that run.
    """
    if not cfg.get("sampler") or "GVM" not in ancestors(cfg.sampler._target_):
        return {}
    defaults = yaml.safe_load((conf_dir() / "sampler" / "gvm.yaml").read_text("utf-8"))
    given = {re.sub(r"^sampler\.(\w+\.)?", "", name) for name in names_given()}
    unchanged = {name for name, x in defaults.items() if cfg.sampler.get(name, ABSENT) == x}
    return released_gvm_settings(unchanged - given, before.get("sampler") or {})


def is_automatic(cfg: DictConfig, key: str, value: Any) -> bool:
    """Whether a value is replaced by one that fits the model, the data or the machine."""
    raw = to_container(cfg, resolve=False)
    source = key
    while following := source_of(source, raw):
        source = following
    return value == "auto" or parse_placeholder(value_at(raw, source)) is not None


def describe_changes(
    changed: Mapping[str, tuple[Any, Any]], datamodule: object
) -> dict[str, list[str]]:
    """`key: old -> new` of changed settings, by their rule.

    Args:
        datamodule: of the run, or its class.
    """
    texts: dict[str, list[str]] = {rule: [] for rule, _ in RULES}
    for key, (old, new) in changed.items():
        texts[change_rule(key, datamodule)].append(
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


def change_rule(key: str, datamodule: object) -> str:
    """The rule for a key; without a data module, none of its arguments is free."""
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


def differences(
    before: dict[str, Any],
    cfg: DictConfig,
    old_overrides: Sequence[str],
    overrides: Sequence[str],
    record: dict[str, Any] | None = None,
) -> dict[str, tuple[Any, Any]]:
    """Old and new values of the keys that differ, without keys that follow another (`${...}`).

    A key that only one configuration has counts if an override names it. Otherwise only the version
    of rlzoo differs.

    Args:
        record: the values of `cfg`, with all arguments of the algorithm; None: `cfg` alone.
    """
    both = (old_overrides, overrides)
    old_deleted, deleted = ([x for x in each if x.startswith("~")] for each in both)
    after = record or to_container(cfg, resolve=True)
    raw = to_container(cfg, resolve=False)
    changed = {}
    for key in dict.fromkeys([*dict(leaves(before)), *dict(leaves(after))]):
        old = value_at(before, key, ABSENT)
        new = value_at(after, key, ABSENT)
        if isinstance(old, str):
            old = present_name(old)
        if old == new or all(value in (None, ABSENT) for value in (old, new)):
            continue
        if old == ABSENT and not is_overridden(key, [*overrides, *old_deleted]):
            continue
        if new == ABSENT and not is_overridden(key, [*old_overrides, *deleted]):
            continue
        changed[key] = old, new
    return {key: pair for key, pair in changed.items() if changed.get(source_of(key, raw)) != pair}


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
