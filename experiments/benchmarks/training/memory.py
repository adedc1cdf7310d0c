"""Memory of weights, gradients and optimizer states on each rank, under each strategy.

    rlzoo bench memory [--ranks 2] [--width 256] [--layers 8] [--precision 32-true]
    rlzoo bench memory --saves full lora ppo --width 512 --layers 4
    rlzoo bench memory --resumes ddp zero2 zero3 fsdp --width 512 --layers 4

Counts the bytes of tensors that live in each process (storages, each once) at three moments of an
optimizer step with AdamW, not resident memory, which holds code and freed blocks too: once training
is set up, when the gradient is complete, and after the step. Their differences are compared with
ZeRO's formula, `rlzoo.memory.formulas.states`.

With `--saves`, it instead compares the host memory of saves on two simulated GPUs with the
estimate, `rlzoo.memory.host.host_memory`. The cases that name no strategy use FSDP. `--resumes`
does the same for the host memory that the ranks add while they restore a checkpoint.
"""

import argparse
import gc
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection
from typing import Any

import lightning
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, PreTrainedModel, Qwen2Config

from rlzoo.algos import PolicyAlgorithm
from rlzoo.errors import UserError
from rlzoo.learning.optimization import UpdateWatch
from rlzoo.logs.ledger import Ledger
from rlzoo.memory.formulas import PARTS, Sharding, states
from rlzoo.strategies import FSDP, ddp
from rlzoo.strategies.deepspeed import DeepSpeed
from rlzoo.types import BatchRow, Update, collate
from rlzoo_bench.training._host_resumes import compare_resumes
from rlzoo_bench.training._host_saves import compare_saves

# The parser lists these keys of `strategies` without importing PyTorch.
STRATEGIES = ("ddp", "fsdp", "zero1", "zero2", "zero3")
SAVE_CASES = ("full", "lora", "ppo", "ddp", "zero2", "zero2_lora", "zero3")
RESUME_CASES = (
    *("ddp", "ddp_lora", "zero2", "zero3", "zero3_offload", "fsdp"),
    *("zero2_weights", "zero3_weights", "fsdp_weights"),
)
BUCKET = {"reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}  # elements: next to none


def strategies() -> dict[Sharding, Any]:
    zero3 = BUCKET | {"stage3_prefetch_bucket_size": 0, "stage3_max_live_parameters": 0}
    del zero3["allgather_bucket_size"]
    return {
        "ddp": ddp(),
        "fsdp": FSDP(),
        "zero1": DeepSpeed(stage=1, options=BUCKET),
        "zero2": DeepSpeed(stage=2, options=BUCKET),
        "zero3": DeepSpeed(stage=3, persistence_threshold=0, options=zero3),
    }


def tensor_bytes(without: Collection[int] = ()) -> int:
    """Bytes of all tensors alive in this process, each storage once.

    Args:
        without: addresses of storages that are not counted.
    """
    gc.collect()
    storages: dict[int, int] = {}
    for item in gc.get_objects():
        if issubclass(type(item), Tensor):
            local = getattr(item, "_local_tensor", item)
            for tensor in (
                local,
                getattr(local, "ds_tensor", None),
                local.grad if local.is_leaf else None,
            ):
                if tensor is not None:
                    tensor = getattr(tensor, "_local_tensor", tensor)
                    storages[tensor.untyped_storage().data_ptr()] = (
                        tensor.untyped_storage().nbytes()
                    )
    storages.pop(0, None)
    return sum(size for address, size in storages.items() if address not in without)


class CallingWatch(UpdateWatch):
    """Calls a function when the gradients of an update are complete, under any strategy."""

    def __init__(self, function: Callable[[], None]) -> None:
        super().__init__(max_skipped=0)
        self.function = function

    def check(self, norms: dict[str, float], divisor: float, ledger: Ledger) -> str | None:
        self.function()
        return super().check(norms, divisor, ledger)


class Measured(PolicyAlgorithm):
    """One language-modelling step, with a look at memory at three moments of it."""

    def __init__(self, folder: str) -> None:
        optimizer = lambda groups: torch.optim.AdamW(groups, lr=1e-4, foreach=False)  # noqa: E731
        policy = lambda: AutoModelForCausalLM.from_pretrained(folder)  # noqa: E731
        super().__init__(policy, optimizer, None, max_skipped_updates=0)
        self.sizes: dict[str, int] = {}
        self.buckets: set[int] = set()  # DDP keeps them after the step; they hold the gradients
        self.update_watch = CallingWatch(self.measure_gradients)
        self.before = tensor_bytes()

    def training_step(self, update: Update, batch_idx: int) -> Tensor:
        tokens = update.microbatches[0].input_ids
        if not self.sizes:
            self.sizes["weights"] = tensor_bytes() - self.before
        loss: Tensor = self.policy(input_ids=tokens, labels=tokens, use_cache=False).loss
        return loss

    def measure_gradients(self) -> None:
        self.sizes.setdefault("gradients", tensor_bytes() - self.before - self.sizes["weights"])
        if type(self.trainer.strategy) is DDPStrategy:
            gradients = [p.grad for p in self.parameters() if p.grad is not None]
            self.buckets = {gradient.untyped_storage().data_ptr() for gradient in gradients}

    def on_train_batch_end(self, *args: Any) -> None:
        self.zero_grad(set_to_none=True)
        held = tensor_bytes(without=self.buckets)
        self.sizes.setdefault("optimizer", held - self.before - self.sizes["weights"])


class Data(lightning.LightningDataModule):
    def __init__(self) -> None:
        super().__init__()
        self.ledger = Ledger()

    def train_dataloader(self) -> DataLoader[Any]:
        rows: Any = [BatchRow((first,), torch.arange(2, 17)) for first in (0, 1)]
        return DataLoader(rows, batch_size=2, collate_fn=lambda batch: Update([collate(batch)]))


def measure(name: Sharding, folder: str, ranks: int, precision: Any) -> dict[str, int]:
    module = Measured(folder)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy=strategies()[name],
        precision=precision,
        max_epochs=1,
        gradient_clip_val=1.0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, datamodule=Data())
    if name.startswith("zero"):  # what it sets aside from the start goes where it belongs
        assert isinstance(trainer.strategy, DeepSpeed)
        optimizer = trainer.strategy.deepspeed_engine.optimizer
        buffer = getattr(optimizer, "grad_partitions_flat_buffer", torch.zeros(0))
        early = {
            "optimizer": master_bytes(optimizer),
            "gradients": buffer.untyped_storage().nbytes(),
        }
        for part, size in early.items():
            module.sizes["weights"] -= size
            module.sizes[part] += size
    return module.sizes


def master_bytes(optimizer: Any) -> int:
    """Returns the bytes of a ZeRO optimizer's float32 copy of the weights, if it has one."""
    updates = optimizer.group_updates
    weights = {shard.untyped_storage() for shard in updates.model_shards}
    copies = {shard.untyped_storage() for shard in updates.shards} - weights
    return sum(storage.nbytes() for storage in copies)


def make_model(folder: str, width: int, layers: int) -> int:
    """Saves a random Qwen2 and returns how many parameters it has."""
    config = Qwen2Config(
        vocab_size=4096,
        hidden_size=width,
        intermediate_size=4 * width,
        num_hidden_layers=layers,
        num_attention_heads=width // 32,
        num_key_value_heads=width // 64,
        tie_word_embeddings=False,
    )
    model: PreTrainedModel = AutoModelForCausalLM.from_config(config)
    model.save_pretrained(folder)
    return sum(p.numel() for p in model.parameters())


def on_rank(arguments: argparse.Namespace) -> None:
    """Measures one strategy as one rank of several; rank 0 prints the largest rank's bytes."""
    from rlzoo.utils.ranks import all_gather

    measured = measure(arguments.strategy, arguments.folder, arguments.ranks, arguments.precision)
    largest = {part: max(rank[part] for rank in all_gather(measured)) for part in PARTS}
    if arguments.rank == 0:
        print("MEASURED " + json.dumps(largest), flush=True)


def launch(arguments: argparse.Namespace, name: str, folder: str, port: int) -> dict[str, int]:
    """Bytes on the fullest rank under a strategy, from fresh processes."""
    ranks = arguments.ranks
    command = [sys.executable, "-m", "rlzoo_bench", "memory", "--strategy", name]
    command += ["--folder", folder, "--ranks", str(ranks), "--precision", arguments.precision]
    processes = []
    for rank in range(ranks):
        facts = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": ranks, "GROUP_RANK": 0}
        facts |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "TORCHELASTIC_RUN_ID": "bench"}
        facts |= {"LOCAL_WORLD_SIZE": ranks, "DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": 1}
        processes.append(
            subprocess.Popen(
                [*command, "--rank", str(rank)],
                env=os.environ | {key: str(value) for key, value in facts.items()},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
    outputs = [process.communicate()[0] for process in processes]
    for line in outputs[0].splitlines():
        if line.startswith("MEASURED "):
            sizes: dict[str, int] = json.loads(line.removeprefix("MEASURED "))
            return sizes
    raise RuntimeError(f"{name} ended without a figure:\n{outputs[0][-2000:]}")


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench memory")
    parser.add_argument("--ranks", type=int, default=2, help="processes")
    parser.add_argument("--width", type=int, default=256, help="of hidden states")
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--precision", default="32-true", help="32-true or bf16-mixed")
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, help="default: all")
    parser.add_argument("--saves", nargs="+", choices=SAVE_CASES, help="measure saves")
    parser.add_argument("--resumes", nargs="+", choices=RESUME_CASES, help="measure resumes")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--strategy", help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    arguments = parser.parse_args(argv)
    if arguments.rank is not None:
        on_rank(arguments)
        return
    if arguments.saves:
        compare_saves(arguments.saves, arguments.width, arguments.layers)
        return
    if arguments.resumes:
        compare_resumes(arguments.resumes, arguments.width, arguments.layers)
        return
    half = arguments.precision == "bf16-mixed"
    possible = [name for name in strategies() if name.startswith("zero") or not half]
    names = arguments.strategies or possible
    if not {*names} <= {*possible}:
        raise UserError(f"--precision bf16-mixed: choose --strategies from {', '.join(possible)}.")
    figures: dict[str, float] = {}
    with tempfile.TemporaryDirectory() as folder:
        count = make_model(folder, arguments.width, arguments.layers)
        print(
            f"{count:,} parameters, {arguments.ranks} ranks, {arguments.precision};"
            " MB on the fullest rank"
        )
        print(f"{'':7}" + "".join(f"{part:>12} {'formula':>9} {'ratio':>6}" for part in PARTS))
        for index, name in enumerate(names):
            measured = launch(arguments, name, folder, 29700 + (os.getpid() + index) % 250)
            formula = states(name, count, arguments.ranks, half)
            ratios = {part: measured[part] / formula[part] for part in PARTS}
            figures |= {f"{name}_{part}": ratios[part] for part in PARTS}
            cells = (
                f"{measured[p] / 1e6:12.2f} {formula[p] / 1e6:9.2f} {ratios[p]:6.3f}" for p in PARTS
            )
            print(f"{name:7}" + "".join(cells), flush=True)
    worst = max(abs(ratio - 1) for ratio in figures.values())
    print(json.dumps({"worst_off_formula": worst, **figures}))


if __name__ == "__main__":
    main(sys.argv[1:])
