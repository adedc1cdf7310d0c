"""Measures the host memory of a run that offloads its trainer, on two simulated GPUs.

`rlzoo bench memory --saves` calls `compare_saves`. The ranks of its runs import `MeasuredSaves`.

A rank's host memory is its resident memory minus the bytes on its simulated GPU, which are resident
too. A baseline is subtracted: the same figure just before the first save, without the offload
buffers.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import torch
from lightning import LightningModule, Trainer
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from rlzoo.callbacks import Checkpoint
from rlzoo.errors import UserError
from rlzoo.logs.machine import IS_LINUX, process_peak, reset_process_peak
from rlzoo.memory.host import host_memory
from rlzoo.models.malloc import return_freed_memory
from rlzoo.models.paths import TINY
from rlzoo.utils.ranks import all_gather

ROOT = Path(__file__).resolve().parents[3]
RESULT = "host_memory.json"
SHORT_RUN = (
    *("trainer=gpu", "trainer.devices=2", "callbacks.export=null"),
    *("engine=transformers", "num_threads=1", "sampler=uniform", "algo.updates=1"),
    *("data=arithmetic", "data.num_train=16", "data.val_prompts=2", "val_responses=1"),
    *("prompts_per_epoch=2", "responses_per_prompt=2", "responses_per_step=4", "max_responses=8"),
    *("max_response_tokens=4", "logger=csv", "report=false"),
    *("callbacks.logprob_check=null", "callbacks.weight_sync.check=never"),
    "tokens_per_microbatch=512",  # Rehearsing the largest one that fits would take minutes.
    "reward=rlzoo_bench.runs.checkpoints.arbitrary_reward",
)
SETTINGS = (
    *("strategy=fsdp", "offload_trainer=true", "val_every=1"),
    f"callbacks.checkpoint._target_={__name__}.MeasuredSaves",
    *("callbacks.checkpoint.every=1", "callbacks.checkpoint.keep_best=4"),
)
SMALL_BUCKETS = "+strategy.options={reduce_bucket_size: 100000}"
# The settings of each case, and whether its model ties the output head to the embedding.
CASES = {
    "full": (("algo.kl_coef=0.01",), False),
    "lora": (("model.lora={r: 16}", "model.dtype=bfloat16"), True),
    "ppo": (("algo=ppo", "algo.critic=separate"), False),
    "ddp": (("strategy=ddp",), False),
    "zero2": (("strategy=deepspeed_zero2", SMALL_BUCKETS), False),
    "zero2_lora": (("strategy=deepspeed_zero2", SMALL_BUCKETS, "model.lora={r: 16}"), False),
    "zero3": (("strategy=deepspeed_zero3", SMALL_BUCKETS), False),
}


def begin_measurement() -> None:
    # The freed memory of a simulated GPU would otherwise count as host memory.
    return_freed_memory()
    reset_process_peak()


def host_bytes() -> float:
    """Returns this rank's peak host memory since the last `reset_process_peak`."""
    # Mapped files, such as libraries, are left out because the system may evict them at any time.
    mapped_files: int = getattr(psutil.Process().memory_info(), "shared", 0)
    return process_peak() - mapped_files - torch.cuda.memory_allocated()


class MeasuredSaves(Checkpoint):
    """Records the most host memory that all ranks hold in a save, and after each offload."""

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_fit_start(trainer, pl_module)
        self.baseline: float | None = None
        self.peaks: dict[str, float] = {}
        algo: Any = pl_module
        offload = algo.loop.run.offload
        move_out: Callable[[], None] = offload.move_out

        def measured_move_out() -> None:
            with self.measuring("offloaded"):
                move_out()
                begin_measurement()

        offload.move_out = measured_move_out

    def save_if_due(self, run: Any, *args: Any, **kwargs: Any) -> None:
        if self.baseline is None:
            begin_measurement()
            buffers = run.offload.state.host_buffers
            self.baseline = host_bytes() - sum(x.nbytes for x in buffers.values())
        super().save_if_due(run, *args, **kwargs)

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        super().on_save_checkpoint(trainer, pl_module, checkpoint)
        # All copies exist at this point, so the ranks' peaks from here on are simultaneous.
        begin_measurement()

    def save(self, trainer: Trainer, name: str) -> None:
        with self.measuring("checkpoint"):
            super().save(trainer, name)

    def save_weights(self, trainer: Trainer, name: str) -> None:
        with self.measuring("best_weights"):
            super().save_weights(trainer, name)

    @contextmanager
    def measuring(self, phase: str) -> Iterator[None]:
        yield
        if self.baseline is not None:
            self.peaks[phase] = max(self.peaks.get(phase, 0), host_bytes() - self.baseline)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        ranks = all_gather(self.peaks)
        memory = host_memory(vars(trainer)["datamodule"].forecast)
        # Only FSDP frees the offload buffers before it saves.
        buffers = 0 if memory.is_fsdp else memory.offloaded
        estimate = {
            "offloaded": memory.offloaded,
            "checkpoint": buffers + memory.checkpoint,
            "best_weights": buffers + memory.best_weights,
        }
        result = {x: (sum(rank[x] for rank in ranks), estimate[x]) for x in sorted(self.peaks)}
        if trainer.is_global_zero:
            (self.folder.parent / RESULT).write_text(json.dumps(result))


def write_policy(folder: Path, width: int, layers: int, is_tied: bool) -> int:
    """Saves a random Qwen2 with the tiny policy's tokenizer, and returns its parameter count."""
    sizes = {"hidden_size": width, "intermediate_size": 4 * width, "num_hidden_layers": layers}
    sizes |= {"num_attention_heads": width // 32, "num_key_value_heads": width // 64}
    sizes |= {"vocab_size": 32 * width, "eos_token_id": 0, "pad_token_id": 1}
    torch.manual_seed(0)
    config = AutoConfig.for_model("qwen2", **sizes, tie_word_embeddings=is_tied)
    model = AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call, unused-ignore]
    model.save_pretrained(folder)
    AutoTokenizer.from_pretrained(TINY).save_pretrained(folder)
    return int(model.num_parameters())


def require_simulated_gpus(option: str) -> None:
    if not IS_LINUX or not (ROOT / "tests").is_dir():
        raise UserError(
            f"rlzoo bench memory {option} uses the simulated GPUs. Run it on Linux, in a checkout"
            " of rlzoo."
        )


def run_on_two_gpus(module: str, arguments: Sequence[str], launcher: Sequence[str] = ()) -> None:
    """Runs a module with two simulated GPUs. `launcher` has Python's options that start one."""
    command = [sys.executable, *launcher, "-m", "tests.simulated_gpu", module, *arguments]
    # With a fixed threshold, malloc returns large freed blocks to the system in every thread. The
    # temporaries of the simulated GPUs and of their collectives would otherwise stay resident.
    variables = os.environ | {"MALLOC_MMAP_THRESHOLD_": "131072", "CUDA_VISIBLE_DEVICES": "0,1"}
    process = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)
    if process.returncode:
        raise RuntimeError(f"The run failed:\n{(process.stdout + process.stderr)[-4000:]}")


def compare_saves(cases: Sequence[str], width: int, layers: int) -> None:
    """Prints measured and estimated host memory, and then their ratios as one line of JSON."""
    require_simulated_gpus("--saves")
    ratios = {}
    print(f"{'MB of both ranks':20}{'measured':>10}{'estimated':>11}{'ratio':>7}")
    for case in cases:
        settings, is_tied = CASES[case]
        with tempfile.TemporaryDirectory() as folder:
            model = Path(folder, "model")
            print(f"{case}: {write_policy(model, width, layers, is_tied):,} parameters", flush=True)
            paths = [f"model={model}", f"run_dir={Path(folder, 'run')}"]
            run_on_two_gpus("rlzoo.run", [*SHORT_RUN, *SETTINGS, *paths, *settings])
            result = json.loads(Path(folder, "run", RESULT).read_text())
        for phase, (measured, estimated) in result.items():
            ratio = ratios[f"{case}_{phase}"] = round(measured / estimated, 3)
            print(f"  {phase:18}{measured / 1e6:10.1f}{estimated / 1e6:11.1f}{ratio:7.2f}")
    print(json.dumps(ratios))
