"""Turns the `callbacks` of `rlzoo.train` into settings."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.choices import callback_choice
from rlzoo.errors import UserError
from rlzoo.records import local

if TYPE_CHECKING:
    from lightning import Callback

    from rlzoo.callbacks.checkpoint import Checkpoint

CHECKPOINT = "callbacks.checkpoint"


def callback_list(callbacks: Iterable[Callback] | Callback | None, sampler: Any) -> list[Callback]:
    """Returns the callbacks as a list. Like a Trainer, it accepts a single callback, or None.

    Raises:
        UserError: `callbacks` and `sampler` together hold several samplers.
    """
    if callbacks is None:
        return []
    listed = [*callbacks] if isinstance(callbacks, Iterable) else [callbacks]
    samplers = [x for x in listed if hasattr(x, "allocate") and x is not sampler]
    if len(samplers) + (sampler is not None) > 1:
        raise UserError(
            "callbacks= contains a second sampler, but a run can only use one. Pass your sampler as"
            " sampler= instead."
        )
    return listed


def checkpoint_callback(callbacks: Sequence[Callback]) -> Checkpoint | None:
    """Returns rlzoo's `Checkpoint` among the user's callbacks, if there is one."""
    if not callbacks:
        return None
    from rlzoo.callbacks.checkpoint import Checkpoint
    from rlzoo.callbacks.model_checkpoint import refuse_several

    refuse_several(callbacks)
    return next((x for x in callbacks if isinstance(x, Checkpoint)), None)


def callback_choices(
    callbacks: Sequence[Callback], overrides: Sequence[str], settings: dict[str, Any]
) -> dict[str, Any]:
    """Returns the settings that add the user's callbacks.

    A `Checkpoint` replaces the default one, as a `ModelCheckpoint` does in a Trainer, and its
    folder is the default of `run_dir`.
    """
    names = {text.lstrip("+~").partition("=")[0] for text in (*overrides, *settings)}
    checkpoint = None if CHECKPOINT in names else checkpoint_callback(callbacks)
    chosen: dict[str, Any] = {}
    for i, callback in enumerate(callbacks):
        if checkpoint is None or callback is not checkpoint:
            chosen |= callback_choice(callback, i)
    if checkpoint is None:
        return chosen
    if arguments := sorted(name for name in names if name.startswith(f"{CHECKPOINT}.")):
        raise UserError(
            f"{arguments[0]} is set, but the Checkpoint in callbacks= replaces {CHECKPOINT}. Pass"
            " the value to that Checkpoint."
        )
    chosen[CHECKPOINT] = local.node(checkpoint, "checkpoint")
    if "run_dir" not in names:
        chosen["run_dir"] = str(checkpoint.folder.parent)
    return chosen


def check_checkpoint_callback(cfg: DictConfig, callbacks: Sequence[Callback]) -> None:
    """Raises a UserError if the user's `Checkpoint` would save where the run does not look."""
    checkpoint = checkpoint_callback(callbacks)
    if checkpoint is None or not OmegaConf.select(cfg, CHECKPOINT):
        return
    if checkpoint.folder.parent.resolve() != Path(cfg.run_dir).resolve():
        raise UserError(
            f"The Checkpoint in callbacks= replaces {CHECKPOINT}, but saves in"
            f" {checkpoint.folder.parent}, not in run_dir={cfg.run_dir}. Use the same folder for"
            " both."
        )
