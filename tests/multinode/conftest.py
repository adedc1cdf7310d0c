import functools
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.loop.whole_runs import run

SMALL = (
    "num_threads=1",
    "val_every=2",
    "data.num_train=64",
    "data.num_val=4",
    "datamodule.prompts_per_epoch=16",
    "datamodule.responses_per_prompt=4",
    "datamodule.responses_per_step=32",
    "sampler=gvm",
    "sampler.pilots=2",
    "limits.max_responses=96",  # one epoch: 32 pilots, two rollout steps of 32
    "algo.updates=2",
    "~logger.tensorboard",
    "callbacks.export=null",
    "report=false",
)
TOY = (  # SMALL with fewer and shorter responses, and a reward that needs no verifier
    *SMALL,
    "reward=tests.simulated_gpu.short_runs.by_parity",
    "datamodule.max_response_tokens=4",
    "datamodule.temperature=2",
    "datamodule.val_responses=1",
    "datamodule.prompts_per_epoch=4",
    "datamodule.responses_per_step=8",
    "limits.max_responses=24",
)


@pytest.fixture(scope="session")
def two_local_ranks(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    """The run directory of two ranks on this machine, by strategy and settings."""

    @functools.cache
    def local(strategy: str, settings: tuple[str, ...] = SMALL) -> Path:
        run_dir = tmp_path_factory.mktemp(strategy) / "run"
        run(run_dir, *settings, f"strategy={strategy}", "trainer.devices=2")
        return run_dir

    return local
