"""Lets the sharding strategies evaluate a checkpoint that is one file, such as `best.ckpt`."""

import os
from collections.abc import Mapping
from typing import Any

import torch
from lightning import LightningModule
from lightning.pytorch.strategies import Strategy

from rlzoo.models.checkpoints import WEIGHTS_ALONE
from rlzoo.models.gather import load_full_state, reshard
from rlzoo.models.lora.frozen_weights import with_frozen_weights


def read_single_file(
    strategy: Strategy, path: str | os.PathLike[str], weights_only: bool | None
) -> dict[str, Any] | None:
    """Reads a file whose weights are all that the run takes from it. The ranks of a machine share
    one copy in memory, since the file is mapped.

    Returns:
        None for a folder of shards, and for a file from which a fit needs the optimizer state.
    """
    if not os.path.isfile(path):
        return None
    checkpoint: dict[str, Any] = torch.load(path, "cpu", weights_only=weights_only, mmap=True)
    assert strategy.lightning_module is not None
    is_fit = strategy.lightning_module.trainer.state.fn == "fit"
    return None if is_fit and WEIGHTS_ALONE not in checkpoint else checkpoint


def load_file_weights(
    module: LightningModule | None, checkpoint: Mapping[str, Any], strict: bool
) -> None:
    """Loads the weights of `read_single_file` into their shards; collective. Any other checkpoint
    has none left, since the strategy has loaded them while it read the files."""
    if module is None or "state_dict" not in checkpoint:
        return
    reshard(module)
    load_full_state(module, with_frozen_weights(checkpoint["state_dict"], {}), strict)
