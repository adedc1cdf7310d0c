"""Tiny runs in a Trainer that one cause stops at one point, on the last rank."""

import os
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pandas as pd
import psutil
import pytest
import torch
from lightning import Callback, Trainer
from lightning.pytorch.callbacks import EMAWeightAveraging

from rlzoo import GRPO, RolloutDataModule
from rlzoo.callbacks import Checkpoint, Preemption, RolloutLog, Validation
from rlzoo.callbacks.preemption import Preempted
from rlzoo.engines.base import ServerError
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.logs.loggers import CSVLogger, read_rows
from rlzoo.samplers import Uniform
from rlzoo.utils.ranks import all_gather, world
from tests.helpers.warm import process_kept

NUM_STEPS = 4  # in two epochs
STEP_SIZE = 24
ROWS = [{"question": f"{i}+1", "answer": str(i + 1)} for i in range(40)]
MODES = {
    "on_policy": {},
    "stale": {"max_staleness": 1},
    "partial": {"partial_rollout_tokens": 2},
    "ahead": {"prefetch": True},
    "averaged": {},  # with WeightAveraging, which swaps the weights for validations
    "lightning": {},  # with Lightning's own validation
    "interval": {},  # with that after every step, so that no hook of an epoch follows it
}
VALIDATION_HOOKS = (
    "validation_model_zero_grad",
    "validation_model_eval",
    "validation_start",
    "validation_epoch_start",
    "validation_batch_start",
    "validation_batch_end",
    "validation_epoch_end",
    "validation_end",
)
ERRORS = {"bug": KeyError, "server": ServerError, "exit": SystemExit, "outage": ConnectionError}
ERRORS["service"] = ServerError
# SIGTERM reaches only the run, also its children, or also a service that the run needs.
SIGNALS = ("signal", "job", "service")
ON_ALL_RANKS = ("outage", "service")


class Case(NamedTuple):
    cause: str
    point: str
    mode: str = "on_policy"
    strategy: str = "auto"  # any other has two ranks
    after: int = 2  # trained steps; 2 is the end of an epoch

    def __str__(self):
        return "-".join(map(str, self))


# The signal comes during the first update, and spoils only the rewards of the next step.
KILLED_AHEAD = Case("job", "update", "ahead", after=0)


class Fault(Callback):
    """Stops the run when it passes the point of its case; None never does."""

    def __init__(self, case):
        self.case = case
        self.num_trained = 0
        self.has_struck = False
        self.has_killed = threading.Event()

    def passes(self, point):
        case = self.case
        rank, size = world()
        if case is None or point != case.point or self.num_trained < case.after:
            return
        if case.cause not in ON_ALL_RANKS and (self.has_struck or rank < size - 1):
            return
        if case.cause in SIGNALS and not self.has_struck:
            os.kill(os.getpid(), signal.SIGTERM)
        self.has_struck = True
        if case.cause == "signal":
            return
        if case.cause == "job":
            self.kill_children()
        elif case.cause == "request":
            self.trainer.should_stop = True
        else:
            raise ERRORS[case.cause]("planted")

    def kill_children(self):
        """The signal reaches the children too, and the reward has lost its process."""
        sentinel = self.trainer.lightning_module.loop.reward_guard.child_watch.sentinel
        with subprocess.Popen(["sleep", "60"]) as grader:
            sentinel.terminate()
            while psutil.Process(sentinel.pid).status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.001)
            grader.terminate()
        self.has_killed.set()

    def before(self, owner, method, point):
        original = getattr(owner, method)

        def call(*arguments, **options):
            self.passes(point)
            return original(*arguments, **options)

        setattr(owner, method, call)

    def on_train_start(self, trainer, algo):
        self.trainer = trainer
        loop = algo.loop
        self.before(loop.run.engine, "load_weights", "sync")
        self.before(loop.sampler, "choose", "choice")
        self.before(loop.sampler, "allocate", "budgets")
        self.before(loop.sampler, "metrics", "observation")
        self.before(algo, "compute_advantages", "advantages")
        for hook in VALIDATION_HOOKS:
            self.before(algo, f"on_{hook}", f"own_{hook}")
        scorer = loop.run.generator.scorer

        def scorer_of_stream(prompts, params, version, stream):
            self.passes({"pilot": "pilots", "val": "validation"}.get(stream, "generation"))
            return scorer(prompts, params, version, stream)

        loop.run.generator.scorer = scorer_of_stream

    def on_train_batch_start(self, *_):
        self.passes("batch_start")

    def on_before_optimizer_step(self, *_):
        self.passes("update")

    def on_train_batch_end(self, *_):
        self.num_trained += 1
        self.passes("batch_end")

    def on_boundary(self, run, algo):
        self.passes("boundary")

    def on_validation_end(self, *_):
        self.passes("validation_end")

    def on_train_epoch_start(self, *_):
        self.passes("epoch_start")

    def on_train_epoch_end(self, *_):
        self.passes("epoch_end")


class WithOwnHook(GRPO):
    """Lightning calls an algorithm's hook after those of all callbacks."""

    def on_train_epoch_start(self):
        self.loop.find(Fault).passes("own_epoch_start")

    def on_train_batch_end(self, *_):
        self.loop.find(Fault).passes("own_batch_end")

    def on_train_epoch_end(self):
        self.loop.find(Fault).passes("own_epoch_end")


class Counting(Uniform):
    """Weights responses by the number of its observations, so that a repeated one shows."""

    pilots = 1
    reuse = "auto"

    def __init__(self):
        self.steps = []

    def observe(self, observation):
        self.steps.append(observation.rollout_step)

    def weigh(self, rollouts):
        return 1.0 + torch.arange(len(rollouts)) % (1 + len(self.steps))

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


class FailsOnLastRank(Uniform):
    """For the command line: it fails in the second step, until a run resumes."""

    is_resumed = False

    def observe(self, observation):
        rank, size = world()
        if observation.rollout_step == 1 and rank == size - 1 and not self.is_resumed:
            raise KeyError("planted")

    def load_state_dict(self, state):
        self.is_resumed = True


def fit(folder: Path, case: Case, fault: Fault, ckpt_path=None):
    def varied(completions, **_):
        fault.passes("reward")
        if fault.case == KILLED_AHEAD and data.upcoming_step > 1:
            assert fault.has_killed.wait(60)
        if fault.has_killed.is_set():
            return [0.0] * len(completions)
        return [1 + sum(map(ord, str(text))) % 7 / 7 for text in completions]

    varied.gives_verdicts = False
    if case == KILLED_AHEAD:
        varied.by_response = True  # whole groups would be scored only when they train
    sizes = {"prompts_per_epoch": 4, "responses_per_prompt": 12, "responses_per_step": STEP_SIZE}
    sizes |= {"max_response_tokens": 3, "num_val": 2, "val_responses": 1, "temperature": 3.0}
    settings = {"engine": "transformers"} | sizes | MODES[case.mode]
    data = RolloutDataModule(ROWS, reward=varied, seed=0, **settings)
    checkpoint = Checkpoint(folder, every=None, monitor=None)  # as for a pretrained model
    callbacks = [Counting(), fault, checkpoint, RolloutLog(folder), Preemption()]
    if case.mode not in ("lightning", "interval"):
        callbacks.append(Validation(every=2))
    if case.mode == "averaged":
        callbacks.append(EMAWeightAveraging(decay=0.5))
    trainer = Trainer(
        accelerator="cpu",
        devices=1 if case.strategy == "auto" else 2,
        strategy=case.strategy,
        max_epochs=2,
        val_check_interval=1 if case.mode == "interval" else None,
        callbacks=callbacks,
        logger=CSVLogger(folder),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    algo = WithOwnHook("tiny", updates=1, lr=1e-4, tis_cap=2.0, seed=0)
    # The engine has its own weights, so a thread can stand in for a process, which starts slowly.
    is_ahead = case.mode == "ahead"
    in_thread = mock.patch.object(TransformersEngine, "runs_in_own_process", is_ahead, create=True)
    with process_kept(), in_thread:
        trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
    all_gather("rank 0 has written its files")


def saved(folder):
    return torch.load(folder / "checkpoints" / "last.ckpt", weights_only=True)


def trained(folder):
    return pd.concat(map(pd.read_parquet, sorted(folder.glob("rollouts/step_*"))))


def stop_and_resume(case: Case, folder: Path, references: Path):
    """Asserts that the stop loses no step, and that the resume ends as an uninterrupted run."""
    fault = Fault(case)
    if case.cause == "request":
        fit(folder, case, fault)
    else:
        expected = Preempted if case.cause in SIGNALS else (UserError, ERRORS[case.cause])
        with pytest.raises(expected, match=r"planted|SIGTERM|no score"):
            fit(folder, case, fault)
    last = folder / "checkpoints" / "last.ckpt"
    assert case.after <= fault.num_trained < NUM_STEPS
    assert last.resolve().name == f"step_{fault.num_trained:06d}.ckpt"
    fit(folder, case, Fault(None), last)

    # The other modes change neither the prompts nor, where they are compared, the weights.
    mode = case.mode if case.mode in ("partial", "averaged") else "on_policy"
    reference = references / f"{mode}-{case.strategy}"
    if not all(all_gather((reference / "checkpoints" / "last.ckpt").exists())):
        fit(reference, case._replace(mode=mode), Fault(None))
    responses = trained(folder)
    assert responses.prompt_id.tolist() == trained(reference).prompt_id.tolist()
    assert (responses.reward >= 1).all()
    rows = [row for row in read_rows(folder / "metrics.csv") if row.get("responses/train")]
    if case.cause != "outage":  # which leaves a validation without scores
        assert all(float(row.get("val/reward") or 1) >= 1 for row in rows)
    counts = [float(row["responses/train"]) for row in rows]
    assert counts == [STEP_SIZE * (step + 1) for step in range(NUM_STEPS)]
    if case.mode not in ("stale", "ahead"):
        weights = [saved(run_dir)["state_dict"] for run_dir in (folder, reference)]
        torch.testing.assert_close(*weights, rtol=0, atol=0)


def stop_and_resume_on_rank(rank, port, *arguments):
    os.environ.update(TORCHELASTIC_RUN_ID="test", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", GROUP_RANK="0")
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
    torch.set_num_threads(1)
    stop_and_resume(*arguments)
