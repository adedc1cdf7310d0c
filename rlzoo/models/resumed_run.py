"""Reads from a checkpoint what its run needs before Lightning restores it."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from rlzoo.migration import find_data_state
from rlzoo.models.checkpoints import read_state
from rlzoo.models.lora.default_layers import keeping_adapters, recorded_adapters
from rlzoo.utils.paths import user_path

# During a Trainer's run, this attribute of it holds the path of the checkpoint. Lightning sets
# `trainer.ckpt_path` only after `setup`.
CKPT_PATH = "rlzoo_ckpt_path"
is_resuming = ContextVar("is_resuming", default=False)


@contextmanager
def resuming(checkpoint: str | Path | None) -> Iterator[None]:
    """Sets `is_resuming`, and makes the default adapters those of the checkpoint's run."""
    with ExitStack() as stack:
        state = readable_state(checkpoint)
        stack.enter_context(keeping_adapters(recorded_adapters(state)))
        # A file of `save_weights_only` has no state of callbacks.
        if "Loop" in state.get("callbacks", {}):
            stack.callback(is_resuming.reset, is_resuming.set(True))
        # The state must not keep the checkpoint's file mapped during the run.
        del state
        yield


def readable_state(checkpoint: str | Path | None) -> dict[str, Any]:
    if checkpoint is None:
        return {}
    try:
        return read_state(user_path(checkpoint))
    except ValueError, OSError:
        # The resume itself says what is wrong with the checkpoint.
        return {}


def resumed_data_state(trainer: object) -> dict[str, Any] | None:
    """Returns the data module's state in the checkpoint that a Trainer is about to restore."""
    return find_data_state(readable_state(getattr(trainer, CKPT_PATH, None)))
