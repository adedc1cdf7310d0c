"""In the threads that run the user's code, "cuda" is the GPU of the rank."""

import asyncio

import pytest
import torch

from rlzoo.environments.priority import PriorityPool
from rlzoo.rewards.threads import in_background, wait_for
from tests.simulated_gpu import run_on_simulated_gpu

pytestmark = pytest.mark.slow


def check_threads(rank: int) -> None:
    current = torch.cuda.current_device

    async def in_loop():
        return current()

    for index in (rank, 1 - rank):  # the loop outlives a run
        torch.cuda.set_device(index)
        assert in_background(current, "reward").result() == index
        assert PriorityPool(1, "tool").submit(current, 0).result() == index
        assert wait_for(in_loop()) == index
        assert wait_for(asyncio.to_thread(current)) == index


def test_threads_use_the_gpu_of_their_rank():
    run_on_simulated_gpu(check_threads, ranks=2)
