"""Trains with the rlzoo on the import path, and prints the processor seconds of each rollout step.

`rlzoo bench step` runs this file with two versions, so it uses only public names.
"""

import json
import sys
import time
import zlib
from itertools import pairwise
from typing import Any

import torch
from lightning import Callback, LightningModule, Trainer, seed_everything

from rlzoo import GRPO, RolloutDataModule


class EpochTimer(Callback):
    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.ends.append(time.process_time())


def checksums(completions: list[str], **columns: Any) -> list[float]:
    """Gives different texts different rewards, so that every group has a gradient."""
    return [zlib.crc32(text.encode()) / 2**32 for text in completions]


def time_steps(model: str, num_steps: int) -> list[float]:
    """Returns the seconds of `num_steps` epochs after the first. An epoch is one rollout step."""
    torch.set_num_threads(1)
    seed_everything(0, verbose=False)
    data = RolloutDataModule(
        [f"What is {n} + 7?" for n in range(40)],
        reward=checksums,
        engine="transformers",
        prompts_per_epoch=2,
        responses_per_prompt=4,
        responses_per_step=8,
        max_response_tokens=32,
    )
    timer = EpochTimer()
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=num_steps + 1,
        callbacks=[timer],
        limit_val_batches=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(GRPO(model, lr=1e-6, updates=1), datamodule=data)
    return [end - start for start, end in pairwise(timer.ends)]


if __name__ == "__main__":
    print(json.dumps(time_steps(sys.argv[1], int(sys.argv[2]))))
