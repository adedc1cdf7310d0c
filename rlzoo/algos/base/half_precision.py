"""Reads from a Trainer how a run treats weights in half precision."""

import torch
from lightning import Trainer
from lightning.pytorch.strategies import DeepSpeedStrategy

from rlzoo.models.resumed_run import CKPT_PATH, readable_state
from rlzoo.utils.plain_values import value_at


def compute_dtype_of(trainer: Trainer) -> torch.dtype | None:
    """Returns the half precision in which a Trainer computes, or None if it uses none."""
    return {"bf16": torch.bfloat16, "16": torch.float16}.get(trainer.precision.partition("-")[0])


def keeps_bfloat16(trainer: Trainer) -> bool:
    """Returns whether a loaded bfloat16 model trains without being converted to float32.

    It does with `bf16-true`, and with DeepSpeed, which updates its own float32 copy. A resumed run
    keeps the dtype that it has recorded.
    """
    is_deepspeed = isinstance(trainer.strategy, DeepSpeedStrategy)
    if trainer.precision == "bf16-true" or (is_deepspeed and trainer.precision == "bf16-mixed"):
        return True
    state = readable_state(vars(trainer).get(CKPT_PATH))
    return bool(value_at(state, "callbacks.Loop.record.settings.model.dtype") == "bfloat16")
