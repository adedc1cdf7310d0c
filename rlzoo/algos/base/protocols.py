"""The interfaces between the algorithm, the data module and the training loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

if TYPE_CHECKING:
    from lightning import Trainer
    from torch import Tensor

    from rlzoo.logs.step_metrics import StepMetrics

# The `teacher_index` of a response that has no teacher.
NO_TEACHER = -1


@runtime_checkable
class TrainingLoop(Protocol):
    """The callback that trains an algorithm; `rlzoo.loop.lightning.LoopCallback` explains it."""

    step_metrics: StepMetrics
    update_loss: Tensor | None

    def postpone_stop(self, trainer: Trainer) -> None: ...

    def postpone_stop_within_step(self, trainer: Trainer) -> None: ...

    def attach(self, trainer: Trainer) -> None: ...

    def prepare_resume(self, checkpoint: dict[str, Any], path: str) -> None: ...

    def run_update(self, closure: Callable[[], Any]) -> Any: ...

    def bring_trainer_back(self) -> None: ...

    def release_offload(self) -> None: ...

    def validate(self, trainer: Trainer) -> dict[str, float]: ...

    def test(self) -> dict[str, float]: ...


@runtime_checkable
class LoopData(Protocol):
    """A data module whose batches are produced by a `TrainingLoop`."""

    loop_class: str  # the import path of a `TrainingLoop` class
