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
    """Reads a single-file checkpoint, if the run needs no optimizer state from it.

    The file is memory-mapped, so the ranks of a machine share one copy.

    Returns:
        None for a folder of shards, and for a file from which a fit needs the optimizer state.
    """
    if not os.path.isfile(path):
        return None
    checkpoint: dict[str, Any] = torch.load(path, "cpu", weights_only=weights_only, mmap=True)
    return None if is_fitting(strategy) and WEIGHTS_ALONE not in checkpoint else checkpoint


def is_fitting(strategy: Strategy) -> bool:
    assert strategy.lightning_module is not None
    return strategy.lightning_module.trainer.state.fn == "fit"


def load_file_weights(
    module: LightningModule | None, checkpoint: Mapping[str, Any], strict: bool
) -> None:
    """Loads a checkpoint's full weights into the sharded model. All ranks must call it.

    It does nothing if Lightning's strategy has read the checkpoint, since that loads the weights
    while reading and leaves no `state_dict`.
    """
    if module is None or "state_dict" not in checkpoint:
        return
    reshard(module)
    load_full_state(module, with_frozen_weights(checkpoint["state_dict"], {}), strict)
