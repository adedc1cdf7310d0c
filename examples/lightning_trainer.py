"""Trains GRPO with the GVM sampler in a plain Lightning Trainer.

GVM (Gradient Variance Minimization) chooses how many responses each prompt gets.

    python examples/lightning_trainer.py

`rlzoo run algo=grpo sampler=gvm` builds the same three objects from conf/, with more callbacks.
"""

import torch
from lightning import Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

from rlzoo import GRPO, GVM, RolloutDataModule


def main(max_epochs: int = 4, **sizes: int) -> Trainer:
    """Trains until the held-out accuracy no longer rises, for at most `max_epochs`."""
    best = ModelCheckpoint(monitor="val/avg_at_8", mode="max")
    stop = EarlyStopping(monitor="val/avg_at_8", mode="max", patience=2)
    trainer = Trainer(
        max_epochs=max_epochs,
        accelerator="cuda" if torch.cuda.is_available() else "cpu",
        precision="bf16-mixed" if torch.cuda.is_available() else "32-true",
        callbacks=[GVM(), stop, best],
    )
    data = RolloutDataModule("arithmetic", reward="math", **sizes)
    trainer.fit(GRPO("tiny", lr=1e-4), datamodule=data)
    print("best policy:", best.best_model_path, best.best_model_score)
    return trainer


if __name__ == "__main__":
    main()
