"""Runs with models of other families, and errors if model and data do not fit."""

import json

import pytest
import torch
from transformers import AutoModelForCausalLM

from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from tests.helpers import warm
from tests.models.family_runs import ROWS, SHORT_STEPS, by_chance, directory

pytestmark = pytest.mark.slow

SMALL = [override for override in warm.SMALL if not override.startswith("reward.")]
ONE_STEP = [*SMALL, *SHORT_STEPS, "model=hf", "limits.max_responses=16"]


@pytest.mark.heavy
@pytest.mark.parametrize(
    "family, options",
    [("gemma2", ["algo=ppo"]), ("lfm2", ["model.lora={r: 2}"])],
)
def test_a_run_trains_resumes_and_exports_another_family(family, options, tmp_path):
    """Capped logits and a critic; a hybrid with adapters."""
    model, run = directory(tmp_path, family), tmp_path / "run"
    options = [f"model.path={model}", "lr=1e-2", *by_chance(tmp_path), *options]
    warm.passed(run, *ONE_STEP, *options, small=False)
    more = ("limits.max_responses=32", "ckpt_path=last")
    warm.passed(run, *ONE_STEP, *options, *more, small=False)
    exported, before = load_policy(str(run / "policy")), load_policy(str(model))
    pairs = zip(exported.parameters(), before.parameters(), strict=True)
    assert any(not torch.equal(one, other) for one, other in pairs)
    reloaded = AutoModelForCausalLM.from_pretrained(run / "policy")
    pairs = zip(exported.parameters(), reloaded.parameters(), strict=True)
    assert all(torch.equal(one, other) for one, other in pairs)


def test_model_that_does_not_fit_settings_is_an_error_at_start(tmp_path):
    short = directory(tmp_path, "gpt2", max_position_embeddings=100)
    lengths = ("datamodule.max_response_tokens=96", "datamodule.max_prompt_tokens=64")
    long = ("engine=transformers", *lengths)
    message = warm.refused(tmp_path / "1", "model=hf", f"model.path={short}", *long)
    assert "datamodule.max_prompt_tokens=64" in message and "at most 100 tokens" in message
    narrow = directory(tmp_path, "llama", vocab_size=16)
    assert "16 rows" in warm.refused(tmp_path / "2", "model=hf", f"model.path={narrow}")


def test_a_padding_token_outside_of_the_embedding_is_replaced(tmp_path):
    model = directory(tmp_path)
    tokenizer = load_tokenizer(str(model))
    tokenizer.add_special_tokens({"pad_token": "<|filler|>"})
    tokenizer.add_tokens([f"<|more{i}|>" for i in range(ROWS)])
    tokenizer.save_pretrained(model)
    config = json.loads((model / "config.json").read_text())
    small = len(load_tokenizer("tiny"))
    assert config["vocab_size"] == ROWS > small
    (folder := tmp_path / "narrow").mkdir()
    narrow = directory(folder, vocab_size=small)
    tokenizer.save_pretrained(narrow)
    reloaded = load_tokenizer(str(narrow))
    assert reloaded.pad_token_id == reloaded.eos_token_id < small
    warm.passed(tmp_path / "run", *ONE_STEP, f"model.path={narrow}", small=False)
