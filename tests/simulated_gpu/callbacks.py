"""Callbacks that watch a run on the simulated GPU: `+callbacks.NAME._target_=...`."""

from collections import Counter
from pathlib import Path
from typing import Any

import yaml
from lightning import Callback, Trainer

from rlzoo.loop.lightning import LoopCallback, get_callbacks
from tests.simulated_gpu.waits import synchronizations


class CheckEngineSleeps(Callback):
    """Fails if the engine holds weights on the GPU while the policy trains."""

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        (loop,) = (
            callback for callback in get_callbacks(trainer) if isinstance(callback, LoopCallback)
        )
        elements = {parameter.numel() for parameter in loop.run.engine.model.parameters()}
        assert elements == {0}, "the engine is awake"


class WriteSynchronizations(Callback):
    """Writes the waits for the GPU between each two boundaries, by line of source. The run must
    be within `counting_waits`.

    Args:
        file: YAML, one mapping a rollout step.
    """

    def __init__(self, file: str) -> None:
        self.file, self.before = Path(file), Counter[str]()

    def on_boundary(self, *_: Any) -> None:
        now = Counter(synchronizations)
        with self.file.open("a") as stream:
            yaml.safe_dump([dict((now - self.before).most_common())], stream, sort_keys=False)
        self.before = now
