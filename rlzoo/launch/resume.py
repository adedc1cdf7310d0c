"""Checks whether a run can resume from a checkpoint, and whether it has already ended."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from rlzoo.config.assembly.build_inputs import Given
from rlzoo.config.assembly.memory import describe_workload
from rlzoo.config.assembly.resolve import Resolved
from rlzoo.config.names import to_container
from rlzoo.data.rollout_files import rollout_files
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.limits import Limits
from rlzoo.loop.run_record import check_differences
from rlzoo.memory.workload import sharding_of
from rlzoo.models.checkpoints import (
    WEIGHTS_ALONE,
    checkpoint_format,
    data_state,
    run_state,
    training_setup,
)
from rlzoo.models.loading import load_config
from rlzoo.models.lora.adapters import check_same_lora
from rlzoo.records.comparison import compare, without_followers
from rlzoo.records.cross_version_prompts import saved_record
from rlzoo.records.effects import REFUSE, Caller
from rlzoo.records.record import Record
from rlzoo.utils.overriding import overrides

log = logging.getLogger(__name__)


def check_resume(
    resolved: Resolved, record: Record, checkpoint: Path, state: dict[str, Any]
) -> None:
    """Raises a UserError if a run with these settings cannot resume from the checkpoint."""
    cfg = resolved.with_references
    exact = cfg.resume == "exact"
    saved = training_setup(state)
    if exact and state.get(WEIGHTS_ALONE):
        raise UserError(
            f"The checkpoint {checkpoint} contains only weights and no optimizer state, like all"
            " best checkpoints. Resume from the last checkpoint with ckpt_path=last, or add"
            " resume=weights, which resets the optimizer but keeps the data position, counters and"
            " outputs."
        )
    # A subclass may resize the policy. The digest of the weights still identifies the model.
    if not overrides(resolved.algo, "build_models"):
        check_model(cfg, checkpoint, saved)
    # The LoRA options are read from the algorithm object, since a subclass may set them itself.
    options = describe_workload(cfg, Given(resolved.algo, sampler=resolved.sampler)).policy_options
    check_same_lora(options.get("lora"), checkpoint, state.get("lora"))
    if exact:
        check_strategy(cfg, checkpoint, saved)
    if before := saved_record(checkpoint, state):
        for message in check_changes(cfg, before, record, checkpoint):
            log.warning(message)


def check_model(cfg: DictConfig, checkpoint: Path, saved: dict[str, Any]) -> None:
    """Raises a UserError if the checkpoint's model has a different number of parameters."""
    trust = cfg.model.trust_remote_code
    model = empty_model(load_config(cfg.model.path, trust), trust, cfg.model.get("images"))
    count = sum(parameter.numel() for parameter in model.parameters())
    if not saved["model"].endswith(f" of {count:,} parameters"):
        raise UserError(
            f"The checkpoint {checkpoint} was saved from {saved['model']}, but"
            f" model.path={cfg.model.path} has {count:,}. Resume with the original model, or start"
            " a new run_dir."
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
        f"The checkpoint {checkpoint} was saved by {saved['ranks']} process(es) with"
        f" {saved['strategy']}, but this run uses {ranks} with {name} and cannot load its optimizer"
        " state. Resume with the original setup, or add resume=weights, which resets the optimizer"
        " but keeps the weights, data position, counters and outputs."
    )


def strategy_kind(cfg: DictConfig) -> str:
    """Returns the strategy's checkpoint format: a "deepspeed" or "fsdp" folder, or a "file"."""
    return {"ddp": "file", "fsdp": "fsdp"}.get(sharding_of(cfg), "deepspeed")


def check_changes(cfg: DictConfig, before: Record, now: Record, checkpoint: Path) -> list[str]:
    """Compares the run's settings with a checkpoint's, and returns warnings about changes.

    With `resume=exact`, a checkpoint that a plain Trainer wrote is compared by the rules for a
    Trainer, since a program may describe the same reward or tools in another way than the command
    line.

    Args:
        cfg: the settings of the run, with their interpolations unresolved.

    Raises:
        UserError: a setting differs that must not change in a resume; the message lists all such
            settings.
    """
    caller = Caller.WEIGHTS
    if cfg.resume == "exact":
        caller = Caller.EXACT if before.config else Caller.TRAINER
    differences = without_followers(compare(before, now), to_container(cfg, resolve=False))
    fixes = ["start a new run_dir from just the weights: init_from=CHECKPOINT"]
    if all(x.action(Caller.WEIGHTS) is not REFUSE for x in differences):
        fixes.insert(0, "add resume=weights, which allows these changes and resets the optimizer")
    return check_differences(differences, caller, checkpoint, ", or ".join(fixes))


def reached_limits(cfg: DictConfig, state: dict[str, Any]) -> list[str]:
    """Returns the limits that the checkpoint's run has already reached, each as `key=value`.

    The result is the same on every rank, since it depends only on the checkpoint, the settings and
    the files of `replay=`.
    """
    data = data_state(state)
    ledger = Ledger()
    ledger.load_state_dict(run_state(state)["ledger"])
    limits = {
        name: limit for name, limit in vars(Limits(**cfg.limits)).items() if limit is not None
    }
    ends = [ledger.exceeded(Limits(**{name: limit})) for name, limit in limits.items()]
    # In supervised training, every step is one epoch.
    steps_per_epoch = 1
    if "total_budget" in data:
        steps_per_epoch = data["total_budget"] // cfg.datamodule.responses_per_step
    epochs = data["rollout_step"] // steps_per_epoch
    max_epochs = cfg.trainer.get("max_epochs")
    if max_epochs is not None and 0 <= max_epochs <= epochs:
        ends.append(f"trainer.max_epochs={max_epochs}")
    replay = cfg.get("replay")
    if replay is not None and data["rollout_step"] >= len(rollout_files(replay, "replay")):
        ends.append(f"the end of replay={replay}")
    return [end for end in ends if end]


def nothing_left(run_dir: Path, limits: Sequence[str], steps: int) -> str:
    """Returns the message for an attempt to resume a run that has already reached its limits."""
    keys = [limit.partition("=")[0] for limit in limits]
    fixes = ["pass more files to replay=" if "replay" in key else f"raise {key}" for key in keys]
    return (
        f"rlzoo: nothing left to do: the run in {run_dir} has reached {' and '.join(limits)} after"
        f" {steps} rollout steps. To continue, {' and '.join(fixes)}."
    )
