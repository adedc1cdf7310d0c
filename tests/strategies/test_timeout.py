"""`strategy.timeout` reaches every process group, and the error of an exchange names it."""

import os
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from lightning import Callback
from lightning.fabric.plugins.environments.lightning import find_free_network_port
from lightning.pytorch.plugins.environments import LightningEnvironment

from rlzoo import FSDP, GRPO, RolloutDataModule, strategies
from rlzoo.cli.study.changes import variant_record
from rlzoo.cli.study.variants import Variant
from rlzoo.engines.vllm import engine as vllm_engine
from rlzoo.errors import UserError
from rlzoo.records.comparison import compare, with_action
from rlzoo.records.effects import REFUSE, Caller
from rlzoo.utils.ranks import all_gather, exchange_timeout, explaining_timeouts
from tests.api.plain_trainers import TOY_SIZES, plain_trainer
from tests.helpers import forked


def test_auto_passes_its_timeout_to_ddp():
    assert strategies.auto(2, timeout=77)._timeout == timedelta(seconds=77)


@pytest.mark.slow
def test_longer_timeout_keeps_the_finished_runs_of_a_study():
    changes = ((), ("strategy.timeout=7200",))
    records = [variant_record(Variant((), ("trainer.devices=2", *x))) for x in changes]
    assert not with_action(compare(*records), Caller.STORED_RESULT, REFUSE)


def test_rank_that_never_connects_names_the_timeout():
    # The timeout also applies to the store's own start, which a busy machine delays.
    timeout = timedelta(seconds=0.5)
    with pytest.raises(UserError, match="Only 1 of 2 ranks .* strategy.timeout=0.5 "):
        with explaining_timeouts(timeout):
            dist.TCPStore("127.0.0.1", 0, world_size=2, is_master=True, timeout=timeout)


class LateRank(Callback):
    """Keeps rank 1 from an exchange until rank 0 has given up."""

    def __init__(self, folder):
        self.given_up = folder / "given_up"

    def setup(self, trainer, algo, stage):
        assert exchange_timeout(trainer.strategy.device_mesh.get_group(0)).total_seconds() == 77
        vllm_engine.vllm_release = lambda: (0, 32)
        engine = vllm_engine.VLLMEngine("tiny", [0], max_prompt_tokens=8, max_response_tokens=8)
        arguments = engine._prepare_start()
        assert arguments["cpu_distributed_timeout_seconds"] == 77
        assert arguments["distributed_timeout_seconds"] == 77
        all_gather(None)
        dist.group.WORLD.set_timeout(timedelta(seconds=0.5))
        if trainer.is_global_zero:
            all_gather(None)
        while not self.given_up.exists():
            time.sleep(0.05)
        os._exit(0)


def wait_in_vain(rank, port, folder):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), LOCAL_RANK=str(rank))
    torch.set_num_threads(1)
    late = LateRank(folder)
    ranks = {"strategy": FSDP(timeout=77), "plugins": LightningEnvironment(), "devices": 2}
    trainer = plain_trainer(folder, late, max_epochs=1, enable_checkpointing=False, **ranks)
    with pytest.raises(
        UserError, match=r"strategy.timeout=0.5 .* strategy.timeout=2\. .* own Trainer"
    ):
        trainer.fit(GRPO("tiny"), datamodule=RolloutDataModule(**TOY_SIZES))
    late.given_up.touch()


@pytest.mark.slow
def test_groups_take_the_timeout_and_the_error_names_it(tmp_path):
    forked.on_ranks(wait_in_vain, (find_free_network_port(), tmp_path), 2)
