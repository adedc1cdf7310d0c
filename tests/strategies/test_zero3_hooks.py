"""ZeRO-3 holds no gathered weights after a check, or between a forward and its backward pass."""

import os
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from lightning import Callback, Trainer
from torch.multiprocessing.reductions import StorageWeakRef

from rlzoo.models.gather import trial_passes
from rlzoo.models.logprobs import sequence_logprobs
from tests.helpers import forked
from tests.strategies.steps import STRATEGIES, Case, OneStep, made, make_family

pytestmark = [pytest.mark.slow, pytest.mark.deepspeed]


def gathered(algo) -> list[str]:
    return [name for name, weight in algo.named_parameters() if weight.numel()]


def fail(*_):
    raise ArithmeticError


class Watch(Callback):
    def on_train_start(self, trainer, algo):
        assert not gathered(algo)
        experts = [layer.mlp.experts for layer in algo.policy.model.layers]
        hook = experts[0].register_forward_pre_hook(fail)
        with hook, suppress(ArithmeticError), trial_passes(algo.policy):
            sequence_logprobs(algo.policy, [[3, 4, 5]], torch.device("cpu"))
        assert not gathered(algo)
        self.storages = []
        for module in experts:
            module.register_forward_pre_hook(self.note_storage)

    def note_storage(self, experts, *_):
        if torch.is_grad_enabled():
            self.storages.append(StorageWeakRef(experts.down_proj.untyped_storage()))

    def on_before_backward(self, trainer, algo, loss):
        self.are_freed = [storage.expired() for storage in self.storages]


def train(rank: int, port: int, case: Case, folder: Path) -> None:
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), WORLD_SIZE="2")
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), DS_ACCELERATOR="cpu")
    watch = Watch()
    off = {"logger": False, "enable_checkpointing": False, "enable_model_summary": False}
    sharded = {"strategy": STRATEGIES["zero3"](), "devices": 2, "use_distributed_sampler": False}
    trainer = Trainer(accelerator="cpu", max_epochs=1, callbacks=[watch], **sharded, **off)
    trainer.fit(made(case, folder), datamodule=OneStep(case))
    assert watch.are_freed == [True, True]


@pytest.mark.sweep("gpt_oss")
@pytest.mark.parametrize("family", ["gpt_oss", "qwen3_moe"])
def test_experts_are_freed_after_checks_and_forward(family, tmp_path):
    make_family(family).save_pretrained(tmp_path / family)
    forked.on_ranks(train, (forked.free_port(), Case("grpo", family=family), tmp_path), 2)
