"""Every public function leaves the calling program as it was."""

import inspect
import logging
import os
import random
import signal
import sys
import warnings
from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import requests  # noqa: F401  # its first import adds a warnings filter
import torch
import transformers
from hydra.core.global_hydra import GlobalHydra
from lightning import Trainer
from lightning.pytorch.callbacks import LambdaCallback

import rlzoo
from rlzoo.errors import UserError
from tests.helpers import warm
from tests.helpers.heap import maps_large_blocks
from tests.rollouts.plain.small_training import make_data, make_policy, step_loss

ROWS = [{"question": f"What is {i} + 1?", "answer": str(i + 1)} for i in range(3)]
SHORT = {"k": 1, "max_response_tokens": 2, "seed": 1, "num_threads": 2}
SHORT |= {"reward.parts.accuracy.num_workers": 1}


def process_state() -> dict[str, object]:
    names = ("rlzoo", "lightning", "lightning.pytorch", "transformers", "py.warnings", "httpx")
    loggers = map(logging.getLogger, (None, *names))
    return {
        "random": random.getstate(),
        "numpy": np.random.get_state()[1].tolist() + [np.random.get_state()[2]],
        "torch": torch.get_rng_state().tolist(),
        "loggers": [(x.name, [*x.handlers], x.level, x.propagate) for x in loggers],
        "warnings": (warnings.showwarning, [*warnings.filters]),
        "environment": dict(os.environ),
        "threads": torch.get_num_threads(),
        "malloc": maps_large_blocks(),
        "signals": [signal.getsignal(number) for number in sorted(signal.valid_signals())],
        "functions": (random.seed, random.random, signal.signal, signal.alarm),
        "gradients": torch.is_grad_enabled(),
        "dtype": torch.get_default_dtype(),
        "precision": torch.get_float32_matmul_precision(),
        "deterministic": torch.get_deterministic_debug_mode(),
        "progress_bars": transformers.utils.logging.is_progress_bar_enabled(),
        "hydra": GlobalHydra.instance().is_initialized(),
        "streams": (sys.stdout, sys.stderr),
        "paths": (os.getcwd(), [*sys.path], [*sys.argv]),
    }


def train(folder: Any) -> rlzoo.TrainedRun:
    return rlzoo.train(*warm.SMALL, "max_responses=16", run_dir=str(folder), report=False)


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory):
    return train(tmp_path_factory.mktemp("run")).path


def push(run: rlzoo.TrainedRun) -> None:
    with mock.patch("rlzoo.api.trained_run.HfApi"):
        run.push_to_hub("owner/name")


def refused_evaluation(run: rlzoo.TrainedRun) -> None:
    with pytest.raises(UserError, match="answer"):
        run.evaluate([{"question": "No answer?"}], **SHORT)


def loss_of_a_step(run: rlzoo.TrainedRun) -> None:
    policy = make_policy()
    step_loss(policy, next(make_data().rollouts(policy))).backward()


CALLS: dict[str, Callable[[rlzoo.TrainedRun], object]] = {
    "train": lambda run: train(run.path.parent / "second"),
    "load": lambda run: rlzoo.load(run.path),
    "compare": rlzoo.compare,
    "why": lambda run: rlzoo.why(run, "1"),
    "as_reward": lambda run: rlzoo.as_reward(lambda prompts, texts, truncated: []).close(),
    "per_response": lambda run: rlzoo.as_reward(rlzoo.per_response(lambda response: 1.0)).close(),
    "microbatched_loss": loss_of_a_step,
    "config": lambda run: run.config,
    "metrics": lambda run: run.metrics,
    "rollouts": lambda run: run.rollouts,
    "read_rollouts": lambda run: run.read_rollouts(),
    "summary": lambda run: run.summary,
    "policy_path": lambda run: run.policy_path,
    "tokenizer": lambda run: run.tokenizer,
    "model": lambda run: run.model,
    "generate": lambda run: run.generate("1 + 1", max_new_tokens=2),
    "evaluate": lambda run: run.evaluate(ROWS, **SHORT),
    "evaluate_refused": refused_evaluation,
    "report": lambda run: run.report(),
    "push_to_hub": push,
}


def test_every_public_function_is_called():
    functions = {name for name in rlzoo.__all__ if inspect.isfunction(getattr(rlzoo, name))}
    members = {name for name in vars(rlzoo.TrainedRun) if not name.startswith("_")}
    assert functions | members <= CALLS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_process_is_left_as_it_was(name, run_dir):
    run = rlzoo.load(run_dir)
    before = process_state()
    CALLS[name](run)
    after = process_state()
    assert {key: x for key, x in after.items() if x != before[key]} == {}


@pytest.mark.slow
def test_evaluate_takes_the_data_that_train_takes(run_dir, tmp_path):
    run = rlzoo.load(run_dir)
    pd.DataFrame(ROWS[:1]).to_csv(tmp_path / "one.csv", index=False)
    for data, count in ((ROWS, 3), (pd.DataFrame(ROWS[1:]), 2), (tmp_path / "one.csv", 1)):
        assert run.evaluate(data, **SHORT).loc["file", "questions"] == count
    with pytest.raises(UserError, match="one file at a time"):
        run.evaluate(ROWS, ROWS)


@pytest.mark.slow
@pytest.mark.deepspeed
def test_deepspeed_trains_again_after_an_evaluation(tmp_path):
    """DeepSpeed keeps using the process group of its first run."""
    settings = (*warm.TOY, "strategy=deepspeed_zero2", "limits.max_responses=16", "report=false")
    rlzoo.train(*settings, run_dir=tmp_path / "first").evaluate(ROWS, **SHORT)
    assert rlzoo.train(*settings, run_dir=tmp_path / "second").summary["responses"] == 16


@pytest.mark.slow
def test_rollouts_has_a_row_for_each_response(run_dir):
    run = rlzoo.load(run_dir)
    assert len(run.rollouts) == run.summary["responses"] == 16


@pytest.mark.slow
@pytest.mark.deepspeed
def test_zero3_replaces_linear_only_during_each_fit(tmp_path):
    is_replaced = []

    def record(*_):
        is_replaced.append(torch.nn.functional.linear is not torch._C._nn.linear)

    algo = rlzoo.GRPO("tiny")
    with warm.process_kept():
        for _ in range(2):
            trainer = Trainer(
                accelerator="cpu",
                strategy=rlzoo.DeepSpeed(stage=3),
                callbacks=[LambdaCallback(on_train_start=record)],
                max_steps=1,
                logger=False,
                enable_checkpointing=False,
                default_root_dir=tmp_path,
            )
            trainer.fit(algo, datamodule=make_data())
            record()
    assert is_replaced == [True, False, True, False]
