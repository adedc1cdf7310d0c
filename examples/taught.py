"""GRPO with a KL penalty that pulls the policy towards a teacher model."""

from typing import Any

from torch import Tensor

from rlzoo.algos import GRPO
from rlzoo.learning.losses import LossOutput, kl_to_reference
from rlzoo.types import PolicyFactory, RolloutBatch


class Taught(GRPO):
    scores = ("old_logprobs", "teacher_logprobs")

    def __init__(
        self, *args: Any, teacher: PolicyFactory, teacher_coef: float = 1.0, **shared: Any
    ) -> None:
        super().__init__(*args, **shared)
        self.teacher = teacher
        self.teacher_coef = teacher_coef

    def build_models(self) -> None:
        super().build_models()
        self.frozen["teacher"] = self.teacher()

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        surrogate, metrics = super().policy_loss(logprobs, batch)
        apart = kl_to_reference(logprobs, batch.teacher_logprobs, batch.weights)
        metrics = metrics | {"teacher_kl": apart.detach()}
        return LossOutput(surrogate + self.teacher_coef * apart, metrics)
