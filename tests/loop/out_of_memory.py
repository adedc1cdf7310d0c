"""Plants the errors of a full GPU in a run, and compares runs up to rounding."""

import csv
import functools
from pathlib import Path

import pytest
import torch
from lightning import Callback

from rlzoo.models.policy import load_policy
from rlzoo.utils.ranks import rank_status
from tests.loop.whole_runs import weights

# Adam would make whole steps of gradients that are only rounding errors.
SGD = ("algo.optimizer._target_=torch.optim.SGD", "~algo.optimizer.betas", "lr=0.02")
ERRORS = {  # of a full GPU, by what has tried to allocate
    "torch": (torch.OutOfMemoryError, "CUDA out of memory. Planted."),
    "runtime": (torch.AcceleratorError, "CUDA error: out of memory\nSearch for `cudaErrorMemory"),
    "driver": (RuntimeError, "CUDA driver error: out of memory"),
    "cublas": (RuntimeError, "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate`"),
    "cudnn": (RuntimeError, "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED"),
    "nccl": (torch.distributed.DistBackendError, "NCCL error in:\nCuda failure 2 'out of memory'"),
    "triton": (RuntimeError, "Triton Error [CUDA]: out of memory"),
    "compiled": (RuntimeError, "OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB."),
    "vllm": (RuntimeError, "CUDA Error: out of memory at /workspace/csrc/cumem_allocator.cpp:62"),
    "mig": (RuntimeError, 'NVML_SUCCESS == r INTERNAL ASSERT FAILED at "CUDACachingAllocator.cpp"'),
}


class RunOutOfMemory(Callback):
    """Raises the error from the last layer of the policy.

    Args:
        phase: of the ledger, in which passes count.
        passes: numbers of those that fail, from 1.
        backward: whether the backward pass fails, and not the forward pass.
        source: of the error, in `ERRORS`.
    """

    def __init__(self, phase, passes, backward=False, rank=0, source="torch"):
        self.fail = functools.partial(fail, source=source)
        self.phase = phase
        self.passes = list(passes)
        self.backward = backward
        self.rank = rank
        self.count = 0

    def on_train_start(self, trainer, algo):
        if trainer.global_rank == self.rank:
            algo.policy.model.layers[-1].register_forward_hook(self.after_layer)

    def after_layer(self, layer, inputs, output):
        if self.phase not in rank_status.phases:
            return
        self.count += 1
        if self.count not in self.passes:
            return
        if not self.backward:
            self.fail()
        output.register_hook(self.fail)


def fail(*_, source="torch", **__):
    kind, message = ERRORS[source]
    raise kind(message)


def planted(phase, passes, backward=False, rank=0, source="torch"):
    """The overrides that add `RunOutOfMemory` to a command."""
    settings = {"phase": phase, "passes": list(passes), "backward": backward, "rank": rank}
    settings["source"] = source
    overrides = [f"+callbacks.planted.{name}={value}" for name, value in settings.items()]
    return (f"+callbacks.planted._target_={__name__}.RunOutOfMemory", *overrides)


def saved_reductions(run_dir: Path) -> dict:
    path = run_dir / "checkpoints/last.ckpt"
    checkpoint = torch.load(path / "meta.pt" if path.is_dir() else path, "cpu", weights_only=True)
    return {k: v for k, v in checkpoint["callbacks"]["Loop"]["reductions"].items() if v}


def column(run_dir: Path, name: str, file: str = "metrics.csv") -> list[float]:
    with (run_dir / file).open() as rows:
        return [float(row[name]) for row in csv.DictReader(rows) if row.get(name)]


@functools.cache
def initial_weights() -> dict[str, torch.Tensor]:
    return {f"policy.{name}": weight for name, weight in load_policy("tiny").state_dict().items()}


def assert_close_runs(run_dir: Path, other: Path, initial: dict, share: float = 1e-3) -> None:
    """The two differ by at most a share of what training has changed in the `initial` weights."""
    first, second = weights(run_dir), weights(other)
    difference = torch.cat([(first[name] - second[name]).flatten() for name in initial]).norm()
    change = torch.cat([(second[name] - initial[name]).flatten() for name in initial]).norm()
    assert change > 0
    assert difference <= share * change, f"{difference / change:.2g} of the change"
    for name in ("loss", "entropy", "reward", "tokens", "updates"):
        expected = pytest.approx(column(other, name), rel=10 * share, abs=share)
        assert column(run_dir, name) == expected, name
