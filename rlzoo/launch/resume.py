"""Checks whether a run can resume from a checkpoint, and whether it has already ended."""

import hashlib
import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from rlzoo.assembly.dependencies import (
    DEPENDENCIES,
    Dependencies,
    code_digests,
    code_warnings,
    describe_other_weights,
    has_other_weights,
    model_warnings,
    object_warnings,
    saved_dependencies,
)
from rlzoo.assembly.given import Given
from rlzoo.assembly.memory import describe_workload
from rlzoo.assembly.protocols import Algorithm
from rlzoo.assembly.record import describe_algorithm
from rlzoo.assembly.resolve import Resolved
from rlzoo.assembly.reward_record import with_instances
from rlzoo.assembly.trainer_resume import BUILT_ALGORITHM, SETTINGS, change_warnings, changes_since
from rlzoo.config.changes import changed_settings, describe_changes, refusal, without_followers
from rlzoo.config.composition import overrides_given
from rlzoo.config.names import to_container
from rlzoo.config.source_nodes import REWARDS
from rlzoo.data.rollout_files import hash_file, rollout_files
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.logs.ledger import Ledger, Limits
from rlzoo.logs.run_settings import read_settings
from rlzoo.memory.workload import sharding_of
from rlzoo.models.checkpoints import (
    WEIGHTS_ALONE,
    checkpoint_format,
    data_state,
    run_state,
    training_setup,
)
from rlzoo.models.defaults import DECLARED
from rlzoo.models.loading import load_config, model_directory
from rlzoo.models.lora import check_same_lora
from rlzoo.models.weight_digests import weight_digests
from rlzoo.targets import target_of

log = logging.getLogger(__name__)

VOLATILE = ("_name_or_path", "transformers_version", "torch_dtype", "dtype", "use_cache", DECLARED)


def check_resume(resolved: Resolved, checkpoint: Path, state: dict[str, Any], exact: bool) -> None:
    """Raises a UserError if a run cannot resume from a checkpoint.

    Args:
        exact: whether the optimizer and its schedule are resumed too, not only the weights.
    """
    cfg = resolved.with_references
    saved = training_setup(state)
    if exact and state.get(WEIGHTS_ALONE):
        raise UserError(
            f"The checkpoint {checkpoint} holds weights alone, as the best ones do, without an"
            " optimizer state. Resume the last one with ckpt_path=last, or add resume=weights:"
            " data, counts and outputs go on from there, the optimizer starts anew."
        )
    check_model(cfg, checkpoint, saved)
    options = describe_workload(cfg, Given(resolved.algo)).policy_options  # a subclass may set them
    check_same_lora(options.get("lora"), checkpoint, state.get("lora"))
    if exact:
        check_strategy(cfg, checkpoint, saved)
    if SETTINGS in state:
        warnings = check_trainer_changes(resolved, checkpoint, state, exact)
    else:
        warnings = check_changes(cfg, checkpoint, state, exact, resolved.record.to_dict())
    for message in warnings:
        log.warning(message)


def check_model(cfg: DictConfig, checkpoint: Path, saved: dict[str, Any]) -> None:
    """Raises a UserError if the checkpoint's model has another size than the run's."""
    trust = cfg.model.trust_remote_code
    model = empty_model(load_config(cfg.model.path, trust), trust, cfg.model.get("images"))
    count = sum(parameter.numel() for parameter in model.parameters())
    if not saved["model"].endswith(f" of {count:,} parameters"):
        raise UserError(
            f"The checkpoint {checkpoint} is of {saved['model']}, but model.path={cfg.model.path}"
            f" has {count:,}. Resume with the model it was saved from, or start a new run_dir."
        )


def check_strategy(cfg: DictConfig, checkpoint: Path, saved: dict[str, Any]) -> None:
    """Raises a UserError if the run cannot read the checkpoint's optimizer state."""
    ranks = cfg.trainer.devices * cfg.trainer.num_nodes
    kind = strategy_kind(cfg)
    if kind == checkpoint_format(checkpoint):
        same_stage = saved["strategy"].endswith(f" stage {cfg.strategy.get('stage')}")
        if kind != "deepspeed" or (saved["ranks"] == ranks and same_stage):
            return
    name = cfg.strategy._target_.rpartition(".")[2]
    raise UserError(
        f"The checkpoint {checkpoint} was saved by {saved['ranks']} process(es) under"
        f" {saved['strategy']}; this run has {ranks} under {name}, which cannot read its optimizer"
        " state. Resume as it was saved, or add resume=weights: weights, data, counts and outputs"
        " go on from there, the optimizer starts anew."
    )


def strategy_kind(cfg: DictConfig) -> str:
    """What a strategy saves: "deepspeed" or "fsdp" folders, or a "file"."""
    return {"ddp": "file", "fsdp": "fsdp"}.get(sharding_of(cfg), "deepspeed")


def checkpoint_record(config: dict[str, Any], algo: Algorithm | None = None) -> dict[str, Any]:
    """The configuration and the fingerprints of model and reward, for checkpoints.

    Args:
        algo: of the run; it is described for a Trainer that resumes it.
    """
    record: dict[str, Any] = {
        "config": config,
        "overrides": overrides_given(),
        "model": model_fingerprint(config["model"]["path"]),
        DEPENDENCIES: find_dependencies(config),
    }
    if algo is not None:
        record[BUILT_ALGORITHM] = describe_algorithm(algo)
    return record


def find_dependencies(config: dict[str, Any]) -> Dependencies:
    path = config["model"]["path"]
    is_loaded = config.get("init_from") is None  # else the weights at `path` are not downloaded
    rewards = {name: config.get(name) for name in ("reward", REWARDS)}
    return {
        "model": path,
        "weights": weight_digests(path) if is_loaded else None,
        "code": code_digests(rewards),
        "rewards": with_instances(rewards),
        "sampler": with_instances(config.get("sampler")),
    }


def model_fingerprint(path: str) -> dict[str, str] | None:
    """Hashes of a model directory's config and weights; None for a name on the hub."""
    folder = Path(model_directory(path))
    if not folder.is_dir():
        return None
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    stable = {name: value for name, value in config.items() if name not in VOLATILE}
    text = json.dumps(stable, sort_keys=True).encode()
    files = sorted(p for p in folder.iterdir() if p.suffix in (".safetensors", ".bin"))
    digests = "".join(hash_file(p) for p in files if p.is_file())
    return {
        "config": hashlib.blake2b(text, digest_size=16).hexdigest(),
        "weights": hashlib.blake2b(digests.encode(), digest_size=16).hexdigest(),
    }


def saved_record(checkpoint: Path, state: dict[str, Any]) -> dict[str, Any] | None:
    """The record in a checkpoint, or one made from its run's config.yaml; None without either."""
    record: dict[str, Any] | None = run_state(state)["record"]
    if record:
        return record
    file = checkpoint.parent.parent / "config.yaml"
    if not file.is_file():
        return None
    return {"config": read_settings(file), "overrides": [], "model": None}


def check_changes(
    cfg: DictConfig,
    checkpoint: Path,
    state: dict[str, Any],
    exact: bool,
    record: dict[str, Any] | None = None,
) -> list[str]:
    """Compares the configuration with the one in a checkpoint.

    Args:
        exact: False with `resume=weights`, where more settings may change.
        record: of this run; None: its configuration alone.

    Returns:
        Warnings for changes that affect rounding, for edited rewards, and for a model that may be
        another one.

    Raises:
        UserError: settings differ that may not change; the message lists them.
    """
    before = saved_record(checkpoint, state)
    if before is None:
        return []
    after = record or to_container(cfg, resolve=True)
    changed = changed_settings(before["config"], after, before["overrides"], overrides_given())
    changed = without_followers(changed, to_container(cfg, resolve=False))
    texts = describe_changes(changed, target_of(cfg.datamodule), after)
    model = model_fingerprint(cfg.model.path)
    are_folders = bool(model and before["model"])
    old = saved_dependencies(before, state)
    new = find_dependencies(after)
    if are_folders and model != before["model"]:
        texts["fixed"].append(f"the weights or config.json at model.path={cfg.model.path}")
    elif has_other_weights(old, new):
        texts["fixed"].append(describe_other_weights(old, new))
    if message := refusal(texts, checkpoint, exact):
        raise UserError(message)
    warnings = code_warnings(old, new) + object_warnings(old, new)
    if not are_folders:
        warnings += model_warnings(old, new)
    if texts["rounding"] and exact:
        changes = ", ".join(texts["rounding"])
        warnings.append(f"Resumed with {changes}: results are the same up to rounding.")
    return warnings


def check_trainer_changes(
    resolved: Resolved, checkpoint: Path, state: dict[str, Any], exact: bool
) -> list[str]:
    """`check_changes` for the checkpoint of a Trainer. As there, changes that take effect are only
    warned of: a program may describe the same reward or tools in another way."""
    config = resolved.record.to_dict()
    record = config | {"algo": describe_algorithm(resolved.algo)}
    changed = changes_since(state, record, resolved.algo)
    texts = describe_changes(changed, target_of(config["datamodule"]), config)
    if message := refusal(texts | {"weights": []}, checkpoint, exact):
        raise UserError(message)
    return change_warnings(state, texts["weights"], find_dependencies(config))


def reached_limits(cfg: DictConfig, state: dict[str, Any]) -> list[str]:
    """The limits that a checkpoint's run has reached, each as `key=value`.

    The result is the same on every rank, since it depends on the checkpoint alone.
    """
    data = data_state(state)
    ledger = Ledger()
    ledger.load_state_dict(run_state(state)["ledger"])
    limits = {
        name: limit for name, limit in vars(Limits(**cfg.limits)).items() if limit is not None
    }
    ends = [ledger.exceeded(Limits(**{name: limit})) for name, limit in limits.items()]
    epochs = data.get("epoch", data["rollout_step"])
    max_epochs = cfg.trainer.get("max_epochs")
    if max_epochs is not None and 0 <= max_epochs <= epochs:
        ends.append(f"trainer.max_epochs={max_epochs}")
    replay = cfg.get("replay")
    if replay is not None and data["rollout_step"] >= len(rollout_files(replay, "replay")):
        ends.append(f"the end of replay={replay}")
    return [end for end in ends if end]


def nothing_left(run_dir: Path, limits: Sequence[str], steps: int) -> str:
    """The message for a run that has ended."""
    keys = [limit.partition("=")[0] for limit in limits]
    fixes = ["give more files to replay=" if "replay" in key else f"raise {key}" for key in keys]
    return (
        f"rlzoo: nothing left to do: the run in {run_dir} has reached {' and '.join(limits)} after"
        f" {steps} rollout steps. To go on, {' and '.join(fixes)}."
    )
