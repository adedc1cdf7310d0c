"""Measures the host memory of a resume on two simulated GPUs.

`rlzoo bench memory --resumes` calls `compare_resumes`, which starts this module on two ranks. They
train and resume one case after another.

A rank's host memory is its anonymous resident memory minus the bytes on its simulated GPU. The
kernel tracks no peak of that, so a thread polls it. Mapped files are left out, because the system
may evict them at any time.
"""

import json
import re
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import torch
from lightning import Callback, LightningModule, Trainer

from rlzoo.config.composition import compose_config
from rlzoo.launch.training import train
from rlzoo.memory.host import resume_bytes
from rlzoo.memory.loading import joining_bytes
from rlzoo.models.malloc import return_freed_memory
from rlzoo.models.probe import LONG_ROW
from rlzoo.utils.cluster import is_first
from rlzoo.utils.ranks import all_gather
from rlzoo_bench.training._host_saves import (
    SHORT_RUN,
    SMALL_BUCKETS,
    require_simulated_gpus,
    run_on_two_gpus,
    write_policy,
)

RESULT = "resume_memory.json"
POLL_SECONDS = 0.001
SETTINGS = (*SHORT_RUN, "offload_trainer=false", "callbacks.validation=null")
ZERO2 = ("strategy=deepspeed_zero2", SMALL_BUCKETS)
ZERO3 = ("strategy=deepspeed_zero3", SMALL_BUCKETS)
CASES = {
    "ddp": ("strategy=ddp",),
    "ddp_lora": (
        *("strategy=ddp", "model.lora={r: 16}", "model.dtype=bfloat16"),
        "callbacks.checkpoint.save_frozen_weights=false",
    ),
    "zero2": ZERO2,
    "zero3": ZERO3,
    "zero3_offload": (*ZERO3, "strategy.offload=true"),
    "fsdp": ("strategy=fsdp",),
    "zero2_weights": (*ZERO2, "resume=weights"),
    "zero3_weights": (*ZERO3, "resume=weights"),
    "fsdp_weights": ("strategy=fsdp", "resume=weights"),
}


def private_bytes() -> int:
    match = re.search(r"RssAnon:\s+(\d+)", Path("/proc/self/status").read_text())
    assert match is not None
    return 1024 * int(match[1]) - torch.cuda.memory_allocated()


@contextmanager
def recording_peak(peaks: list[int]) -> Iterator[None]:
    """Appends the most host memory that this rank has added during the block."""
    return_freed_memory()
    device = torch.cuda.current_device()
    readings = [private_bytes()]
    has_ended = threading.Event()

    def poll() -> None:
        torch.cuda.set_device(device)
        while not has_ended.wait(POLL_SECONDS):
            readings.append(private_bytes())

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
    peaks.append(max(*readings, private_bytes()) - readings[0])


class MeasuredResume(Callback):
    """Records the host memory that all ranks add while they restore a checkpoint."""

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self.peaks: list[int] = []
        self.restores_weights = pl_module.restored_weights is not None
        if self.restores_weights:
            self.measure(pl_module, "_restore_weights")
            return
        # Under DDP, the run's startup checks come between these phases.
        for name in ("_restore_modules_and_callbacks", "restore_training_state", "resume_end"):
            self.measure(trainer._checkpoint_connector, name)

    def measure(self, owner: object, method: str) -> None:
        setattr(owner, method, recording_peak(self.peaks)(getattr(owner, method)))

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # The peaks are added up, since a phase may keep its memory during the next one.
        measured = sum(all_gather(sum(self.peaks)))
        inputs = vars(trainer)["datamodule"].forecast.inputs
        estimated = joining_bytes(inputs) if self.restores_weights else resume_bytes(inputs)
        self.sizes = measured, estimated


def measure_on_rank(folder: Path, cases: Sequence[str]) -> None:
    """Trains each case for one step, and resumes it for another."""
    # The startup checks would take minutes with a GPU's long sequences.
    LONG_ROW["cuda"] = LONG_ROW["cpu"]
    sizes = {}
    for case in cases:
        settings = [*SETTINGS, f"model={folder / 'model'}", f"run_dir={folder / case}"]
        settings += CASES[case]
        train(compose_config([*settings, "max_responses=4", "resume=exact"], "train"))
        measurement = MeasuredResume()
        train(compose_config([*settings, "ckpt_path=last"], "train"), [measurement])
        sizes[case] = measurement.sizes
    if is_first():
        (folder / RESULT).write_text(json.dumps(sizes))


def compare_resumes(cases: Sequence[str], width: int, layers: int) -> None:
    """Prints measured and estimated bytes per parameter, and then both as one line of JSON."""
    require_simulated_gpus("--resumes")
    with tempfile.TemporaryDirectory() as folder:
        parameters = write_policy(Path(folder, "model"), width, layers, is_tied=False)
        launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
        run_on_two_gpus(__name__, [folder, *cases], launcher)
        sizes = json.loads(Path(folder, RESULT).read_text())
    print(f"{parameters:,} parameters; bytes per parameter, of both ranks together")
    print(f"{'':16}{'measured':>10}{'estimated':>11}")
    figures: dict[str, float] = {}
    for case in cases:
        measured, estimated = (round(size / parameters, 2) for size in sizes[case])
        figures |= {f"{case}_measured": measured, f"{case}_estimated": estimated}
        print(f"{case:16}{measured:10.2f}{estimated:11.2f}")
    print(json.dumps(figures))


if __name__ == "__main__":
    measure_on_rank(Path(sys.argv[1]), sys.argv[2:])
