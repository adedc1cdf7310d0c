"""Runs with weights in bfloat16 have fused norms, unless a released version has started them."""

import contextlib
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from lightning import Trainer

from rlzoo import GRPO, RolloutDataModule
from rlzoo.models.checkpoints import read_state
from rlzoo.models.policy import load_frozen, load_policy
from tests.models.faults import recorded_warnings
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import by_parity, short_rows
from tests.strategies.steps import STRATEGIES, Case, one_step
from tests.strategies.weight_changes import moved

pytestmark = pytest.mark.slow

KEY = "fuses_bfloat16_norms"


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

    saves_as_released = False

    def on_save_checkpoint(self, checkpoint):
        super().on_save_checkpoint(checkpoint)
        if self.saves_as_released:
            del checkpoint[KEY]

    def on_train_start(self):
        super().on_train_start()
        self.dtypes.clear()


def fit(algo, strategy, precision, num_epochs, checkpoint=None):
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
        trainer.fit(algo, datamodule=data, ckpt_path=checkpoint)
    return trainer, algo.dtypes


@pytest.mark.deepspeed
@pytest.mark.sweep("zero2-True")
@pytest.mark.parametrize(
    ("strategy", "is_released"), [("lora", False), ("lora", True), ("zero2", True), ("fsdp", True)]
)
def test_resumed_run_keeps_its_norms(strategy, is_released, tmp_path):
    run_on_simulated_gpu(check_resume, strategy, is_released, tmp_path)


def check_resume(strategy, is_released, folder):
    lora = {"dtype": "bfloat16", "lora": {"r": 4}} if strategy == "lora" else {}
    policy = partial(load_policy, "tiny", **lora)
    first, second = (Watched(policy, updates=1, kl_coef=0.1) for _ in range(2))
    first.saves_as_released = is_released
    trainer, dtypes = fit(first, strategy, "bf16-mixed", 1)
    assert dtypes == {torch.bfloat16}
    trainer.save_checkpoint(folder / "first.ckpt")
    trainer, dtypes = fit(second, strategy, "bf16-mixed", 2, folder / "first.ckpt")
    assert trainer.current_epoch == 2
    assert dtypes == (set() if is_released else {torch.bfloat16})
    trainer.save_checkpoint(folder / "second.ckpt")
    assert read_state(folder / "second.ckpt")[KEY] is not is_released


@pytest.mark.heavy
def test_float32_run_leaves_a_bfloat16_teacher_plain():
    run_on_simulated_gpu(check_teacher)


def check_teacher():
    teacher = partial(load_frozen, "tiny", "bfloat16")
    algo = Watched("tiny", updates=1, teacher=teacher, teacher_coef=0.5)
    _, dtypes = fit(algo, "auto", "32-true", 1)
    assert dtypes == {torch.float32}
