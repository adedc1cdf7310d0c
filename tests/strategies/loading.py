"""The most bytes that a rank's GPU holds while FSDP loads a policy, a critic and a reference.

`python -m tests.strategies.loading FOLDER`, as a rank that torchrun starts, writes them to FOLDER.
"""

import functools
import json
import os
import sys
from contextlib import suppress
from pathlib import Path

import lightning
import torch
from torch import nn
from transformers import Qwen2Config, Qwen2ForCausalLM

from rlzoo.models.policy import load_policy
from rlzoo.strategies import FSDP
from tests.helpers.zoo import build
from tests.strategies.steps import Case, OneStep

CONFIG = Qwen2Config(  # embedding and head are each larger than a block, as in Qwen2.5-7B
    vocab_size=4096,
    hidden_size=128,
    intermediate_size=512,
    num_hidden_layers=4,
    num_attention_heads=4,
    num_key_value_heads=2,
    tie_word_embeddings=False,
)


class Loaded(Exception):
    """Ends the fit when the models are on the GPU."""


class StopWhenLoaded(lightning.Callback):
    def on_fit_start(self, *_: object) -> None:
        raise Loaded


def write_policy(folder: Path) -> None:
    Qwen2ForCausalLM(CONFIG).save_pretrained(folder / "wide")


def size_of(module: nn.Module) -> int:
    return sum(p.numel() * p.element_size() for p in module.parameters())


def check_loading(folder: Path) -> None:
    """Asserts that this rank never holds more than its share and one block."""
    ranks = int(os.environ["WORLD_SIZE"])
    policy = functools.partial(load_policy, str(folder / "wide"))
    algo = build("ppo", policy=policy, configure=False, kl_coef=0.1)
    trainer = lightning.Trainer(
        accelerator="gpu",
        devices=ranks,
        strategy=FSDP(),
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_model_summary=False,
        callbacks=[StopWhenLoaded()],
    )
    device = trainer.strategy.root_device
    torch.cuda.set_device(device)
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    with suppress(Loaded):
        trainer.fit(algo, datamodule=OneStep(Case("ppo")))
    models = [algo.policy, algo.critic, algo.frozen["ref"]]
    sizes = {
        "peak": torch.cuda.max_memory_allocated() - before,
        "models": sum(map(size_of, models)),
        "block": size_of(algo.policy.model.layers[0]),
    }
    assert algo.critic.backbone is not None
    assert {p.device for model in models for p in model.parameters()} == {device}
    assert 0 <= sizes["peak"] - sizes["models"] / ranks <= sizes["block"], sizes
    (folder / f"bytes.{trainer.global_rank}.json").write_text(json.dumps(sizes))


if __name__ == "__main__":
    check_loading(Path(sys.argv[1]))
