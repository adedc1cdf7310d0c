"""Short runs that can be resumed, in a plain Trainer and with `rlzoo.train`."""

import rlzoo
from rlzoo import GRPO, RolloutDataModule
from tests.api.plain_trainers import plain_trainer
from tests.helpers import warm

LORA = {"r": 2}
SIZES = {
    **{"num_train": 16, "num_val": 2, "val_responses": 1, "max_response_tokens": 32},
    **{"prompts_per_epoch": 4, "responses_per_prompt": 4, "responses_per_step": 16},
    "engine": "transformers",
}


def fit(folder, sampler, epochs, ckpt_path=None, lr=None, **settings):
    """Trains; returns the Trainer and its checkpoint."""
    trainer = plain_trainer(folder, max_epochs=epochs, limit_val_batches=0)
    data = RolloutDataModule(sampler=sampler, seed=0, **SIZES, **settings)
    with warm.process_kept():
        algo = GRPO("tiny", lora=LORA, lr=lr, updates=1, seed=0)
        trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
    trainer.save_checkpoint(folder / f"{epochs}.ckpt")
    return trainer, folder / f"{epochs}.ckpt"


def train(run_dir, epochs, **settings):
    common = {"sampler": "gvm", "model.lora": LORA, "trainer.max_epochs": epochs}
    with warm.process_kept():
        return rlzoo.train(run_dir=run_dir, report=False, logger="csv", **SIZES | common | settings)
