"""Estimates the disk space of a planned run's checkpoints, exported policy and rollouts."""

import math
from typing import NamedTuple

from omegaconf import DictConfig

from rlzoo.callbacks.rollout_log import NUM_SHOWN
from rlzoo.cli.plan_work import Work
from rlzoo.memory import formulas
from rlzoo.memory.inputs import MemoryInputs
from rlzoo.memory.speed import PROMPT_LENGTH
from rlzoo.models.paths import INCLUDED, local_folder
from rlzoo.utils.plain_values import value_at

# The bytes that a response's token takes in a compressed rollout file: its id, its text, its
# log-prob in the engine, and the gap to the trainer's. `rlzoo bench disk --rollouts` measures it.
RESPONSE_TOKEN = 15
TEACHER_LOGPROB = 4
# A prompt is stored with each of its responses, but compression removes some of the repetition.
PROMPT_TOKEN = 1


class DiskSpace(NamedTuple):
    """The sizes of a run's files in bytes, and how many of them exist at once."""

    checkpoint: float
    num_checkpoints: int
    best_weights: float
    num_best_weights: int
    export: float
    rollouts: float
    # If the number of steps is unknown, `rollouts` covers only this many.
    first_steps: int | None
    # If the number of steps is unknown, the checkpoints that are kept at this interval don't count.
    uncounted_interval: int | None

    @property
    def total(self) -> float:
        checkpoints = self.num_checkpoints * self.checkpoint
        best_weights = self.num_best_weights * self.best_weights
        return checkpoints + best_weights + self.export + self.rollouts


def disk_space(cfg: DictConfig, inputs: MemoryInputs, work: Work | None) -> DiskSpace:
    """Estimates the most disk space that a run needs.

    Args:
        work: the run's steps and responses; None if it generates none.
    """
    setting = inputs.setting
    node = value_at(cfg, "callbacks.checkpoint") or {}
    weights = formulas.saved_weights(inputs.shape, setting, copies_ties=False)
    if omits_frozen_weights(cfg, setting):
        weights = 4 * setting.models * (setting.adapters or 0)
    # A teacher that is a moving average of the policy is saved in float32.
    average = 4 * inputs.shape.parameters * setting.average
    interval = node.get("keep_every_n_steps")
    num_steps = work.steps if work and work.ended_by else None
    num_permanent = num_steps // interval if num_steps and interval else 0
    return DiskSpace(
        checkpoint=checkpoint_size(inputs, weights) + average,
        # The last checkpoint is deleted only once the next one is complete.
        num_checkpoints=2 + num_permanent if node else 0,
        best_weights=weights + average,
        # The weights that were best at the last checkpoint stay until the next one.
        num_best_weights=2 * node.get("keep_best", 1) if inputs.saves.best_weights else 0,
        export=export_size(inputs) if value_at(cfg, "callbacks.export") else 0,
        rollouts=rollouts_size(cfg, inputs, work) if work else 0,
        first_steps=work.steps if work and num_steps is None else None,
        uncounted_interval=interval if num_steps is None else None,
    )


def omits_frozen_weights(cfg: DictConfig, setting: formulas.Setting) -> bool:
    """Predicts the choice of `rlzoo.callbacks.lora_checkpoints` from the settings."""
    if setting.adapters is None or setting.sharding != "ddp" or setting.quantized:
        return False
    # Only the weights that equal those of a plain base model are left out.
    if cfg.get("init_from") or cfg.model.trust_remote_code:
        return False
    is_saved = value_at(cfg, "callbacks.checkpoint.save_frozen_weights")
    if is_saved is not None:
        return not is_saved
    return local_folder(cfg.model.path) in (None, *(x.resolve() for x in INCLUDED.values()))


def checkpoint_size(inputs: MemoryInputs, weights: float) -> float:
    """Returns the bytes of a checkpoint whose weights alone take `weights` bytes."""
    shape = inputs.shape
    setting = inputs.setting
    # ZeRO's states include a float32 copy of the trained weights.
    optimizer = formulas.saved_optimizer(shape, setting._replace(ranks=1))
    if setting.sharding == "fsdp":
        return formulas.saved_weights(shape, setting, copies_ties=True) + optimizer
    frozen = formulas.zero_frozen_weights(shape, setting)
    if setting.sharding == "zero3":
        return frozen + optimizer
    # ZeRO-2 saves the frozen weights a second time. On a CPU, both entries are the same tensor.
    is_repeated = setting.sharding == "zero2" and setting.device == "cuda"
    return weights + is_repeated * frozen + optimizer


def export_size(inputs: MemoryInputs) -> float:
    """Returns the most bytes of the folders `policy/` and `adapter/`."""
    setting = inputs.setting._replace(critic=False, quantized=False)
    weights = formulas.saved_weights(inputs.shape, setting, copies_ties=False)
    if setting.adapters is None:
        return weights
    # The adapters are merged in float32. They are also saved alone, with a copy of their base model
    # if the run has changed its weights or end tokens.
    return 4 * inputs.shape.parameters + weights


def rollouts_size(cfg: DictConfig, inputs: MemoryInputs, work: Work) -> float:
    """Returns the bytes of the folders `rollouts/` and `validation/`."""
    interval = value_at(cfg, "callbacks.rollout_log.rollouts_every")
    if not interval:
        return 0
    prompt = PROMPT_TOKEN * PROMPT_LENGTH * (inputs.longest - cfg.datamodule.max_response_tokens)
    response = prompt + RESPONSE_TOKEN * work.mean
    has_teacher = inputs.setting.teachers or inputs.setting.average
    trained = response + TEACHER_LOGPROB * work.mean if has_teacher else response
    num_trained = (work.responses + work.added) / interval
    num_shown = min(work.validated / cfg.datamodule.val_responses, NUM_SHOWN * work.validations)
    return float(num_trained * trained + (work.pilots + num_shown) * response)


def disk_answer(disk: DiskSpace) -> str:
    """Returns a sentence on the run's disk space, and on what it consists of."""
    checkpoints = f"{disk.num_checkpoints:,} checkpoints of {format_size(disk.checkpoint)}"
    best = f"{disk.num_best_weights:,} files of best weights of {format_size(disk.best_weights)}"
    rollouts = "rollouts"
    if disk.first_steps is not None:
        rollouts = f"the rollouts of the first {disk.first_steps:,} steps"
    parts = {
        checkpoints: disk.num_checkpoints,
        best: disk.num_best_weights,
        f"{format_size(disk.export)} for the exported policy": disk.export,
        f"{format_size(disk.rollouts)} for {rollouts}": disk.rollouts,
    }
    uses = ", ".join(text for text, is_written in parts.items() if is_written)
    if not uses:
        return "The run saves no checkpoints, policy or rollouts."
    text = f"The run needs up to {format_size(disk.total)} of disk space: {uses}."
    if disk.uncounted_interval:
        text += (
            " In addition, callbacks.checkpoint.keep_every_n_steps keeps another checkpoint every"
            f" {disk.uncounted_interval:,} steps."
        )
    return text


def format_size(size: float) -> str:
    return f"{size / 1e9:,.1f} GB" if size >= 1e9 else f"{math.ceil(size / 1e6)} MB"
