"""What a Trainer on a GPU gets without asking: expandable segments, and a warning of float32."""

from itertools import product
from unittest import mock

import pytest
import torch
from lightning import Trainer

from rlzoo import GRPO, RolloutDataModule
from rlzoo.loop.checks import trainer_checks
from rlzoo.models import allocator
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import by_parity

pytestmark = pytest.mark.slow

ON = "expandable_segments:True"
OFF = "expandable_segments:False"
OTHERS = "max_split_size_mb:512,roundup_power2_divisions:[256:1,>:4]"
GPU = torch.device("cuda")
get_settings = torch._C._accelerator_getAllocatorSettings
set_settings = torch._C._accelerator_setAllocatorSettings


def test_allocator_keeps_the_choices_of_the_user():
    run_on_simulated_gpu(check_allocator)


def check_allocator() -> None:
    for own, expected in {"": ON, ON: ON, OFF: OFF, OTHERS: f"{OTHERS},{ON}"}.items():
        set_settings(own)
        allocator.use_expandable_segments(torch.device("cpu"))
        assert get_settings() == own
        allocator.use_expandable_segments(GPU)
        with allocator.without_expandable_segments():
            assert get_settings() == expected.replace(ON, OFF)
        assert get_settings() == expected
    set_settings("")
    with mock.patch.object(torch, "empty", side_effect=RuntimeError("operation not supported")):
        allocator.use_expandable_segments(GPU)
    assert get_settings() == OFF


class LoadsIntoExpandableSegments(GRPO):
    def build_models(self) -> None:
        assert get_settings() == ON
        super().build_models()


def test_default_trainer_has_expandable_segments_and_a_warning():
    run_on_simulated_gpu(check_default_trainer)


def check_default_trainer() -> None:
    set_settings("")
    data = RolloutDataModule(reward=by_parity, engine="transformers", num_val=1)
    trainer = Trainer(
        devices=1, max_steps=0, limit_val_batches=0, logger=False, enable_checkpointing=False
    )
    with mock.patch.object(trainer_checks.log, "warning") as warning:
        trainer.fit(LoadsIntoExpandableSegments("tiny"), datamodule=data)
    assert 'precision="bf16-mixed"' in warning.call_args.args[0]
    cases = product(("gpu", "cpu"), ("32-true", "bf16-mixed"), (torch.float32, torch.bfloat16))
    for index, (accelerator, precision, dtype) in enumerate(cases):
        trainer = Trainer(accelerator=accelerator, devices=1, precision=precision, logger=False)
        with mock.patch.object(trainer_checks.log, "warning") as warning:
            trainer_checks.warn_of_float32(trainer, torch.nn.Linear(1, 1, dtype=dtype))
        assert warning.called == (index == 0)
