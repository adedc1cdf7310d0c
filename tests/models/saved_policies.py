"""Policies that are updated or trained for a moment, and then saved."""

from pathlib import Path

import torch
from lightning import Callback, Trainer, seed_everything
from peft import AutoPeftModelForCausalLM
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from rlzoo import RolloutDataModule
from rlzoo.models.loading import TINY
from rlzoo.types import BatchRow, collate
from tests.helpers import warm
from tests.models.loaded_models import TOKENS, logits

SIZES = {
    "prompts_per_epoch": 4,
    "responses_per_step": 32,
    "max_response_tokens": 32,
    "engine": "transformers",
}
SMALL_STEP = SIZES | {"responses_per_prompt": 2, "responses_per_step": 8}
FEW = {"num_train": 8, "num_val": 2}
load = AutoModelForCausalLM.from_pretrained
load_adapter = AutoPeftModelForCausalLM.from_pretrained
LORA = {"r": 2}
SHAPE = {
    "vocab_size": 353,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "initializer_range": 0.3,
}


def random_model(seed, family="qwen2", **settings):
    torch.manual_seed(seed)
    config = AutoConfig.for_model(family, eos_token_id=0, **SHAPE | settings)
    return AutoModelForCausalLM.from_config(config)


def directory(model, folder, tokenizer=None, **options):
    model.save_pretrained(folder, **options)
    (tokenizer or AutoTokenizer.from_pretrained(TINY)).save_pretrained(folder)
    return str(folder)


def updated(algo):
    """The algorithm with its models, after a random update that is small for bfloat16."""
    algo.configure_model()
    for weight in algo.policy.parameters():
        if weight.requires_grad:
            weight.data += 3e-4 * torch.randn_like(weight)
    return algo


def checkpoint_of(algo, file):
    state = {"state_dict": algo.state_dict()}
    algo.on_save_checkpoint(state)
    torch.save(state, file)
    return file


def assert_same_logprobs(model, policy):
    """Both compute in float32, so that only the saved weights can differ."""
    actual, expected = (logits(torch.nn.Module.float(x)).log_softmax(-1) for x in (model, policy))
    torch.testing.assert_close(actual, expected, atol=5e-5, rtol=0)


class LastLogprobs(Callback):
    """Keeps the log-probs of TOKENS as training computes them at its end."""

    def on_train_end(self, trainer, algo):
        row = BatchRow(TOKENS[0, :1].tolist(), TOKENS[0, 1:])
        with torch.no_grad():
            self.logprobs = algo.logprob_passes.named_scores(collate([row]), ["old_logprobs"])[
                "old_logprobs"
            ][0]


def logprobs(model):
    return logits(model)[0, :-1].log_softmax(-1).gather(1, TOKENS[0, 1:, None])[:, 0]


class SaveLogprobs(LastLogprobs):
    def on_train_end(self, trainer, algo):
        super().on_train_end(trainer, algo)
        torch.save(self.logprobs, Path(trainer.default_root_dir) / f"{trainer.global_rank}.pt")


def fit(algo, folder, data=None, callbacks=(), ckpt_path=None, **options):
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=1,
        limit_val_batches=0,
        callbacks=[*callbacks],
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    with warm.process_kept():
        seed_everything(0, verbose=False)
        data = data or RolloutDataModule("arithmetic", **FEW, **SIZES)
        trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
    return trainer
