"""Compares a run on simulated GPUs with a replay of its responses by one process on the CPU, in
float32."""

import json

import pandas as pd
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from rlzoo.models.checkpoints import full_weights
from rlzoo_bench.families._tiny_models import tiny_model
from tests.helpers import warm
from tests.helpers.toy_runs import LAST, copy_of_tiny

TRAINING = (
    "reward=tests.simulated_gpu.short_runs.by_parity",
    "data.num_train=16",
    "data.num_val=2",
    "datamodule.prompts_per_epoch=4",
    "datamodule.responses_per_prompt=4",
    "datamodule.responses_per_step=16",
    "datamodule.val_responses=1",
    "datamodule.max_response_tokens=4",
    "datamodule.temperature=2",
    "limits.max_responses=null",
    "algo.updates=1",
    "algo.passes=1",
    "algo.scheduler=null",
    # With its usual epsilon, Adam would turn the rounding of a small gradient into a whole step.
    "++algo.optimizer.eps=1.0",
    "algo.optimizer.weight_decay=0",
    "lr=0.05",
    "val_every=0",
    "num_threads=1",
    "logger=csv",
    "report=false",
)
GVM = ("sampler=gvm", "sampler.power=1", "sampler.shrink=0")  # budgets differ also for four prompts
TOLERANCE = 8 * torch.finfo(torch.bfloat16).eps  # relative; the layers' rounding errors add up


def save_start(folder, num_layers=None):
    """Saves the tiny policy, or its first layers, with weights that ZeRO's conversion to bfloat16
    does not change. Returns the folder."""
    copy_of_tiny(folder)
    config = json.loads((folder / "config.json").read_text())
    num_layers = num_layers or config["num_hidden_layers"]
    dropped = tuple(f"model.layers.{i}." for i in range(num_layers, config["num_hidden_layers"]))
    config["num_hidden_layers"] = num_layers
    config.pop("layer_types", None)
    (folder / "config.json").write_text(json.dumps(config))
    file = folder / "model.safetensors"
    weights = {name: x for name, x in load_file(file).items() if not name.startswith(dropped)}
    save_file({name: x.bfloat16().float() for name, x in weights.items()}, file, {"format": "pt"})
    return folder


def save_family(folder, family, **changes):
    """Like `save_start`, for a small random model of a family with the tiny policy's tokenizer."""
    copy_of_tiny(folder)
    tiny = json.loads((folder / "config.json").read_text())
    shared = ("vocab_size", "max_position_embeddings", "rlzoo_defaults")
    model = tiny_model(family, **{name: tiny[name] for name in shared}, **changes)
    model.bfloat16().float().save_pretrained(folder)
    return folder


def weight_change(run_dir, start):
    """Returns the change of the policy's float32 weights; with LoRA, of those that begin at 0."""
    trained = full_weights(run_dir / LAST)
    adapters = [trained[name] for name in sorted(trained) if "lora_B" in name]
    changes = adapters or [trained[f"policy.{name}"] - x for name, x in start.items()]
    return torch.cat([x.flatten() for x in changes])


def logged(run_dir, name):
    return pd.read_csv(run_dir / "metrics.csv")[name].dropna().tolist()


def assert_agrees_with_replay(run_dir, start_dir, settings):
    """Checks the log-probs of the engine, the norms of the gradients and the trained weights.

    Args:
        settings: those of the run that the replay shares.
    """
    assert max(logged(run_dir, "logprob_gap/mean")) < 0.02
    replay = run_dir.with_name("replay")
    replaying = (f"replay={run_dir / 'rollouts'}", "sampler=uniform", "callbacks.validation=null")
    warm.passed(replay, *settings, *replaying, small=False)
    start = AutoModelForCausalLM.from_pretrained(start_dir).state_dict()
    expected = weight_change(replay, start)
    error = (weight_change(run_dir, start) - expected).norm() / expected.norm()
    print(f"The change of the weights differs by {error:.1%} of its norm.")
    assert error < TOLERANCE
    expected_norms = pytest.approx(logged(replay, "grad_norm"), rel=TOLERANCE)
    assert logged(run_dir, "grad_norm") == expected_norms
