"""Programs for a plain Trainer as d7a761c8 documents them; as a script, it records their results.

tests/fixtures/README.md has the command.
"""

import json
import sys
import tempfile
from functools import partial
from pathlib import Path

from lightning import Callback, Trainer, seed_everything
from torch.optim import AdamW

from rlzoo import GRPO, GVM, RolloutDataModule
from rlzoo.models.policy import load_policy
from tests.helpers.released import FIXTURES, fill, shrink

COMMITS = (
    "d7a761c8",
    "6e5b424b",
    "f6038186",
    "93b21e86",
    "77276bc7",
    "2b4baf28",
    "4e2dcc30",
    "15cd2a8a",
    "212bbc8d",
    "765230fd",
)
KINDS = ("full", "lora")
CHECKPOINT = "checkpoints/epoch_0.ckpt"
SETTINGS = {
    "prompts_per_epoch": 8,
    "responses_per_step": 32,
    "responses_per_prompt": 4,
    "max_response_tokens": 32,
    "val_responses": 2,
    "engine": "transformers",
    "data.num_train": 16,
    "data.num_val": 4,
}
METRICS = ("responses", "tokens", "updates", "lr", "reward", "entropy", "loss", "grad_norm")


class Metrics(Callback):
    """Keeps the metrics of the last rollout step of each epoch."""

    def __init__(self):
        self.rows = []

    def on_train_epoch_end(self, trainer, pl_module):
        self.rows.append({name: float(trainer.callback_metrics[name]) for name in METRICS})


def lora_arguments():
    policy = partial(load_policy, "tiny", lora={"r": 2, "target_modules": ["q_proj", "v_proj"]})
    return {"policy": policy, "optimizer": partial(AdamW, lr=1e-3)}


def fit(kind, folder, max_epochs, ckpt_path=None):
    """Trains one of KINDS; returns the Trainer and the metrics of each epoch."""
    seed_everything(0, verbose=False)
    metrics = Metrics()
    if kind == "lora":
        algo = GRPO(**lora_arguments(), updates=2)
        data = RolloutDataModule("arithmetic", reward="math", model="tiny", **SETTINGS)
        callbacks = [metrics]
    else:
        algo = GRPO("tiny", lr=2e-4, updates=2, clip_high=0.3)
        data = RolloutDataModule("arithmetic", reward="math", **SETTINGS)
        callbacks = [GVM(pilots=2), metrics]
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=max_epochs,
        callbacks=callbacks,
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
    return trainer, metrics.rows


def record(commit, kind, folder):
    """Writes the checkpoint after one epoch, and the metrics of two more epochs from it."""
    fixture = FIXTURES / f"trainer_{commit}_{kind}"
    trainer, _ = fit(kind, folder, max_epochs=1)
    trainer.save_checkpoint(fixture / CHECKPOINT)
    shrink(fixture)
    fill(fixture, folder / kind)
    _, rows = fit(kind, folder, max_epochs=3, ckpt_path=folder / kind / CHECKPOINT)
    (fixture / "resumed.json").write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        for name in KINDS:
            record(sys.argv[1], name, Path(temporary))
