"""Records which weights a stored measurement is of, and checks whether a run still has them.

An evaluation keeps this record among the conditions of each suite, and a study in `drift.json`.
"""

import re
from pathlib import Path
from typing import Any

from rlzoo.evaluation.conditions import (
    GENERATION,
    TRAINING,
    Conditions,
    as_record,
    changed_conditions,
)
from rlzoo.launch.run_dir import locate_checkpoint
from rlzoo.logs.run_settings import latest_settings, resume_files
from rlzoo.logs.status import has_ended, has_final_policy, last_step, read_summary
from rlzoo.models.weight_digests import weight_digests
from rlzoo.records.digests import MODEL_WEIGHTS
from rlzoo.records.record import Record
from rlzoo.utils.plain_values import value_at


def is_training_run(folder: Path) -> bool:
    return (folder / "config.yaml").is_file() and (folder / "metrics.csv").is_file()


def has_ledger(folder: Path) -> bool:
    """Recognizes a run with `logger=none`, which has no metrics.csv."""
    return (folder / "config.yaml").is_file() and (folder / "ledger.csv").is_file()


def run_around(weights: Path) -> Path | None:
    """Returns the run directory that contains a model folder or a checkpoint, if any."""
    return next(filter(is_training_run, weights.absolute().parents[:2]), None)


def policy_step(run_dir: Path) -> int | None:
    """Returns the rollout step of `policy/`, or None if the run has since ended without export."""
    if has_ended(run_dir) and not has_final_policy(run_dir):
        return None
    return read_summary(run_dir).get("rollout_steps")


def checkpoint_step(checkpoint: Path) -> int | None:
    numbered = re.fullmatch(r"\w+_(\d+)\.ckpt", checkpoint.resolve().name)
    return int(numbered[1]) if numbered else None


def training_conditions(weights: Path) -> dict[str, Any]:
    """Records the directory, seed and rollout step of the run that saved `weights`, if any."""
    folders = weights.absolute().parents[:2]
    run_dir = run_around(weights) or next(filter(has_ledger, folders), None)
    if run_dir is None or not weights.exists():
        return {TRAINING: {}}
    step = policy_step(run_dir) if weights.name == "policy" else checkpoint_step(weights)
    seed = latest_settings(run_dir).get("seed")
    return {TRAINING: {"run_dir": str(run_dir.resolve()), "seed": seed, "rollout_step": step}}


def weight_conditions(weights: Path) -> dict[str, Any]:
    """Records the digests of a model folder or a checkpoint. Returns {} if it cannot be read."""
    digests = weight_digests(str(weights)) if weights.exists() else None
    if digests is None:
        return {}
    record = Record({"model": {"path": str(weights)}}, digests={MODEL_WEIGHTS: digests})
    return {GENERATION: record.to_dict()}


def have_same_weights(old: Conditions, new: Conditions) -> bool | None:
    """Returns whether two measurements are of the same weights, or None if one does not say."""
    if any(MODEL_WEIGHTS not in x.digests for x in map(as_record, (old, new))):
        return None
    return all(difference.key != MODEL_WEIGHTS for difference in changed_conditions(old, new))


def is_of_latest_weights(conditions: Conditions, run_dir: Path) -> bool | None:
    """Returns whether a measurement is of the weights after a run's last rollout step.

    The digests decide. If those weights were deleted or never saved, the seed and the step do.

    Returns:
        None if neither can be compared, and the run has been resumed or has not ended.
    """
    # A checkpoint is compared with a checkpoint, since an export merges LoRA adapters.
    if str(value_at(conditions, f"{GENERATION}.settings.model.path")).endswith(".ckpt"):
        checkpoint = locate_checkpoint("last", run_dir)
        step = checkpoint_step(checkpoint)
        lacks_final = has_ended(run_dir) and step is not None and step < last_step(run_dir)
        latest = {} if lacks_final else weight_conditions(checkpoint)
    else:
        latest = weight_conditions(run_dir / "policy") if has_final_policy(run_dir) else {}
    if (is_same := have_same_weights(conditions, latest)) is not None:
        return is_same
    training = conditions.get(TRAINING, {})
    if training.get("rollout_step") is not None:
        has_same_seed = training["seed"] == latest_settings(run_dir).get("seed")
        return bool(has_same_seed and training["rollout_step"] == last_step(run_dir))
    if training and not has_ended(run_dir):
        # The user may have exported any checkpoint to `policy/`.
        return None
    return None if resume_files(run_dir) else True
