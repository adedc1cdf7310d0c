"""FSDP puts only a rank's shards on its GPU, and a run that has ended leaves none there."""

import os
from pathlib import Path

import pytest
import torch

from tests.helpers import forked, toy_runs
from tests.helpers.torchrun import variables_of_rank
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import scale_to_tiny_policy
from tests.strategies.loading import check_loading, write_policy

pytestmark = pytest.mark.slow


def test_rank_holds_its_half_and_at_most_one_block(tmp_path):
    write_policy(tmp_path)
    run_on_simulated_gpu(load_on_a_rank, forked.free_port(), tmp_path, ranks=2)


def load_on_a_rank(rank: int, port: int, folder: Path) -> None:
    os.environ |= variables_of_rank(rank, port)
    check_loading(folder)


@pytest.mark.heavy
def test_ended_run_leaves_no_shards(tmp_path):
    run_on_simulated_gpu(train_on_a_rank, forked.free_port(), tmp_path, ranks=2)


def train_on_a_rank(rank: int, port: int, folder: Path) -> None:
    scale_to_tiny_policy()
    os.environ |= variables_of_rank(rank, port) | {"RLZOO_RUN_NAME": "run"}
    toy_runs.train(folder / "run", 1, strategy="fsdp", **{"algo.kl_coef": 0.1})
    assert torch.cuda.memory_allocated() == 0
