"""The trainer in host memory while the real vLLM generates, and an engine that cannot wake."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning import Callback

from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.logs.loggers import read_metrics
from rlzoo.models.allocator import has_expandable_segments
from tests.helpers import warm
from tests.loop.out_of_memory import column, saved_reductions
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.memory import set_capacity
from tests.simulated_gpu.short_runs import QUICK, SMALL_VLLM, STEP, assert_same_run, learn

pytestmark = [pytest.mark.slow, pytest.mark.vllm]

VLLM = (
    *(*SMALL_VLLM, f"engine._target_={__name__}.WatchedVLLM", "engine.enforce_eager=true"),
    *("engine.dtype=float32", "trainer.precision=32-true", "datamodule.temperature=2"),
)
LARGE_CACHE = "engine.kv_cache_gb=0.5"
LORA_GVM = ("+model.lora.r=4", "lr=1e-2", "sampler=gvm", "sampler.pilots=2", *QUICK)
bytes_at_wake: list[int] = []  # on the GPU beside the engine's own, each time before it woke


class WatchedVLLM(VLLMEngine):
    own_bytes = 0  # with the buffers of its worker, which a sleep keeps

    @contextmanager
    def counting_own_bytes(self) -> Iterator[None]:
        before = torch.cuda.memory_allocated()
        yield
        self.own_bytes += torch.cuda.memory_allocated() - before

    def _start(self) -> Any:
        assert not has_expandable_segments()
        bytes_at_wake.append(torch.cuda.memory_allocated())
        with self.counting_own_bytes():
            return super()._start()

    def sample_responses(self, *args: Any, **kwargs: Any) -> None:
        with self.counting_own_bytes():
            super().sample_responses(*args, **kwargs)

    def load_weights(self, *arguments: Any) -> None:
        if self.asleep:
            bytes_at_wake.append(torch.cuda.memory_allocated() - self.own_bytes)
        super().load_weights(*arguments)


@pytest.mark.heavy
def test_vllm_with_offloading_lora_gvm_and_a_resume(tmp_path):
    resumed = tmp_path / "resumed"
    plain = tmp_path / "plain"
    longer = "limits.max_responses=48"
    first = most_bytes_at_wake(resumed, "offload_trainer=true")
    second = most_bytes_at_wake(resumed, "offload_trainer=true", longer, "ckpt_path=last")
    assert max(first, second) < 0.01 * most_bytes_at_wake(plain, longer)
    assert_same_run(resumed, plain)
    assert read_metrics(resumed)["logprob_gap/mean"][-1] < 1e-4


def most_bytes_at_wake(run_dir: Path, *overrides: str) -> int:
    """Of a run in a new process, where nothing is left of an earlier engine."""
    run_on_simulated_gpu(train_with_vllm, run_dir, *overrides)
    return int(run_dir.with_suffix(".bytes").read_text())


def train_with_vllm(run_dir: Path, *overrides: str) -> None:
    learn(run_dir, *VLLM, *LORA_GVM, *overrides)
    run_dir.with_suffix(".bytes").write_text(str(max(bytes_at_wake)))


class LeavesNoRoomForCache(Callback):
    def on_train_batch_end(self, *_: object) -> None:
        set_capacity(torch.cuda.memory_allocated() - 5 * 10**6)  # which counts a sleeping engine


@pytest.mark.heavy
def test_sync_is_repeated_if_the_cache_does_not_fit(tmp_path):
    """vLLM has taken the new weights by then."""
    fills = f"+callbacks.fills._target_={__name__}.LeavesNoRoomForCache"
    run_on_simulated_gpu(learn, tmp_path, *VLLM, LARGE_CACHE, "lr=1e-3", fills)
    assert saved_reductions(tmp_path) == {"offload_trainer": True}
    assert column(tmp_path, "out_of_memory", "ledger.csv")[-1] == 1
    assert read_metrics(tmp_path)["logprob_gap/mean"][-1] < 1e-4


class FillsGpu(Callback):
    def on_train_batch_start(self, *_: object) -> None:
        self.tensor = torch.empty(16 * 10**8, dtype=torch.uint8, device="cuda")
        set_capacity(2 * 10**9)


@pytest.mark.heavy
def test_engine_that_cannot_wake_names_the_settings(tmp_path):
    run_on_simulated_gpu(check_full_gpu, tmp_path)


def check_full_gpu(run_dir: Path) -> None:
    fills = f"+callbacks.fills._target_={__name__}.FillsGpu"
    options = (fills, "limits.max_responses=16", "offload_trainer=false")  # auto would turn it on
    message = warm.refused(run_dir, *STEP, *QUICK, *VLLM, LARGE_CACHE, *options)
    assert "The engine cannot wake" in message, message
    assert "Set engine.kv_cache_gb below 0.5, or offload_trainer=true." in message
