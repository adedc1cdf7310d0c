"""Runs with weights in bfloat16 have fused norms."""

import contextlib
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from lightning import Trainer

from rlzoo import GRPO, RolloutDataModule
from rlzoo.models.policy import load_frozen
from tests.models.faults import recorded_warnings
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import by_parity, short_rows
from tests.strategies.steps import STRATEGIES, Case, one_step
from tests.strategies.weight_changes import moved

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def kernel_dtypes():
    """Collects the dtypes in which the kernel for norms computes."""
    dtypes = set()

    def recording(*arguments):
        result = F.rms_norm(*arguments)
        dtypes.add(result.dtype)
        return result

    with mock.patch("rlzoo.models.fused.F", SimpleNamespace(rms_norm=recording)):
        yield dtypes


@pytest.mark.deepspeed
@pytest.mark.sweep("zero3-ppo")
@pytest.mark.parametrize("algo", ["grpo", "ppo"])
@pytest.mark.parametrize("strategy", ["zero2", "zero3", "fsdp"])
def test_update_with_fused_norms_is_that_of_float32(strategy, algo, tmp_path):
    run_on_simulated_gpu(check_update, strategy, algo, tmp_path)


def check_update(strategy, algo, folder):
    """Here ZeRO-3 also shards the weights of norms, and a critic's head begins in float32."""
    options = {"changes": (("kl_coef", 0.2),), "checkpointing": algo == "grpo"}
    case = Case(algo, precision="bf16-mixed", **options)
    expected = moved(one_step(Case(algo, **options), "auto", 1, folder), case)
    with short_rows(), kernel_dtypes() as dtypes, recorded_warnings() as messages:
        weights = one_step(case, STRATEGIES[strategy](), 1, folder, "gpu")
    assert dtypes == {torch.bfloat16} and not messages
    update = moved({name: weight.float().cpu() for name, weight in weights.items()}, case)
    assert (update - expected).norm() < 0.05 * expected.norm()


class Watched(GRPO):
    """Records the kernels of its updates."""

    def on_train_start(self):
        super().on_train_start()
        self.dtypes.clear()


def fit(algo, strategy, precision, num_epochs):
    """Returns the Trainer, and the dtypes of the fused norms from the start of training."""
    sizes = {"prompts_per_epoch": 1, "responses_per_prompt": 2, "responses_per_step": 2}
    data = RolloutDataModule(
        reward=by_parity, engine="transformers", max_response_tokens=2, num_val=1, **sizes
    )
    trainer = Trainer(
        accelerator="gpu",
        devices=1,
        strategy=STRATEGIES[strategy]() if strategy in STRATEGIES else "auto",
        precision=precision,
        max_epochs=num_epochs,
        logger=False,
        enable_checkpointing=False,
        limit_val_batches=0,
    )
    no_rehearsal = mock.patch("rlzoo.loop.lightning.rehearse")
    with short_rows(), no_rehearsal, kernel_dtypes() as algo.dtypes:
        trainer.fit(algo, datamodule=data)
    return trainer, algo.dtypes


@pytest.mark.heavy
def test_float32_run_leaves_a_bfloat16_teacher_plain():
    run_on_simulated_gpu(check_teacher)


def check_teacher():
    teacher = partial(load_frozen, "tiny", "bfloat16")
    algo = Watched("tiny", updates=1, teacher=teacher, teacher_coef=0.5)
    _, dtypes = fit(algo, "auto", "32-true", 1)
    assert dtypes == {torch.float32}
