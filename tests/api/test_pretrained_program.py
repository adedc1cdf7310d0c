"""The program of a Lightning user: a subclass, a pretrained model, LoRA, vLLM and DeepSpeed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from lightning.pytorch.cli import LightningCLI
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlzoo import GRPO, RolloutDataModule
from tests.helpers import warm

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"
TEXT = "What is 12 + 30? The answer is 42."
PROGRAM = """
import sys

import torch

sys.path.insert(0, {examples!r})
from pretrained_model import main

sizes = dict(max_response_tokens=24, responses_per_prompt=4, responses_per_step=16, val_responses=1)
trainer = main("questions.jsonl", max_epochs=1, template="plain", prompts_per_epoch=4, **sizes)
if trainer.is_global_zero:
    ids = trainer.datamodule.tokenizer({text!r}, return_tensors="pt").input_ids
    policy = trainer.lightning_module.policy.eval()
    policy.set_attn_implementation("sdpa")
    with torch.no_grad():
        logprobs = policy(ids).logits.log_softmax(-1)
    torch.save({{"logprobs": logprobs, "metrics": dict(trainer.callback_metrics)}}, "result.pt")
"""


@pytest.mark.vllm
@pytest.mark.deepspeed
@pytest.mark.heavy
def test_saved_model_has_the_logprobs_of_the_trained_policy(tmp_path):
    rows = [{"question": f"What is {i} + 1?", "answer": str(i + 1)} for i in range(1, 7)]
    (tmp_path / "questions.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "program.py").write_text(PROGRAM.format(examples=str(EXAMPLES), text=TEXT))
    command = [sys.executable, "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=1200)
    assert done.returncode == 0, done.stderr[-3000:]
    result = torch.load(tmp_path / "result.pt")
    assert 0 < result["metrics"]["mine/accuracy"] < 1 and result["metrics"]["grad_norm"] > 0
    ids = AutoTokenizer.from_pretrained(tmp_path / "trained")(TEXT, return_tensors="pt").input_ids
    differences = {}
    for name in (tmp_path / "trained", "HuggingFaceTB/SmolLM2-135M-Instruct"):
        model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        logprobs = model(ids).logits.log_softmax(-1)
        differences[name] = (logprobs - result["logprobs"]).abs().max().item()
    saved, initial = differences.values()
    assert saved < 5e-4 and initial > 5 * saved, differences


def test_lightning_cli_trains_with_arguments_of_both_classes(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["program.py"])
    arguments = [
        "fit",
        "--seed_everything=5",
        "--model.policy=tiny",
        "--model.lr=1e-3",
        "--data.data=arithmetic",
        "--data.reward=math",
        "--data.max_response_tokens=16",
        "--data.prompts_per_epoch=2",
        "--data.val_responses=1",
        "--trainer.max_epochs=1",
        "--trainer.limit_val_batches=0",
        "--trainer.callbacks=rlzoo.GVM",
        "--trainer.callbacks.pilots=2",
        f"--trainer.default_root_dir={tmp_path}",
    ]
    with warm.process_kept():
        cli = LightningCLI(GRPO, RolloutDataModule, args=arguments)
    data = cli.datamodule
    assert (data.seed, data.params.max_response_tokens, data.sampler.pilots) == (5, 16, 2)
    assert cli.trainer.optimizers[0].param_groups[0]["initial_lr"] == 1e-3
    file = cli.trainer.checkpoint_callback.best_model_path
    assert RolloutDataModule.load_from_checkpoint(file).max_response_tokens == 16
