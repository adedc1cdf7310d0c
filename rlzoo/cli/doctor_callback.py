"""The callback and the reward that `rlzoo doctor` adds to its runs."""

import faulthandler
import os
import sys
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Any

from lightning import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DeepSpeedStrategy

from rlzoo.callbacks.state import Run
from rlzoo.cli.doctor_records import STACK_SIGNAL, RankRecord, record_file, stack_file
from rlzoo.cli.doctor_training import describe_layout
from rlzoo.engines.capabilities import capabilities
from rlzoo.logs.ledger import vllm_bytes
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.ranks import rank_status

# Maps the classes of engines and strategies to their names in conf/.
CONFIG_NAMES = {
    "VLLMEngine": "vllm",
    "TransformersEngine": "transformers",
    "SingleDeviceStrategy": "auto",
}


def token_parity(completion_ids: list[list[int]], **_: Any) -> list[float]:
    """Rewards about half of all responses, so that even a few short ones give a gradient."""
    return [float(sum(token_ids) % 2) for token_ids in completion_ids]


class ReportToDoctor(Callback):
    """Keeps this rank's `RankRecord` in a file, and writes its stacks on request."""

    def __init__(self, folder: str) -> None:
        rank = int(os.environ.get("LOCAL_RANK", 0))
        self.record = RankRecord(rank, os.getpid())
        self.file = record_file(Path(folder), rank)
        self.lock = threading.Lock()
        faulthandler.register(STACK_SIGNAL, stack_file(Path(folder), rank).open("w"))
        rank_status.listener = self.write_record
        self.write_record()

    def write_record(self) -> None:
        # While an error is being handled, the record keeps the phase in which it was raised.
        if sys.exception() is None:
            phases = rank_status.phases[-1:]
            self.record.is_in_phase = bool(phases)
            self.record.phase = phases[0] if phases else self.record.phase
        self.record.progress = rank_status.count
        with self.lock:
            write_json(self.file, asdict(self.record))

    def on_train_batch_start(self, *_: Any) -> None:
        self.record.has_slept = vllm_bytes(asleep=True) > 0

    def on_boundary(self, run: Run, algo: LightningModule) -> None:
        self.record.layout = observed_layout(algo.trainer, run)
        self.record.num_steps += 1
        self.record.num_updates = run.ledger.updates
        self.record.has_resumed = algo.trainer.ckpt_path is not None
        self.write_record()


def observed_layout(trainer: Trainer, run: Run) -> str:
    """Describes the objects that have trained, whatever the settings have asked for."""
    engine = capabilities(run.engine)
    strategy = type(trainer.strategy).__name__
    if isinstance(trainer.strategy, DeepSpeedStrategy):
        strategy = f"deepspeed_zero{vars(trainer.strategy)['stage']}"
    return describe_layout(
        num_gpus=trainer.world_size if trainer.strategy.root_device.type == "cuda" else 0,
        engine=CONFIG_NAMES.get(engine.class_name, engine.class_name),
        strategy=CONFIG_NAMES.get(strategy, strategy.removesuffix("Strategy").lower()),
        tensor_parallel=engine.tensor_parallel,
    )
