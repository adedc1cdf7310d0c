"""Distillation with a policy gradient on each of the student's k most likely tokens.

`TopKOPD` implements the loss of thunlp/OPD. With a teacher for each subject, that is the loss of
Open-MOPD. `DirectOPD` implements the loss of Direct-OPD, whose script also adds a KL penalty with
an adaptive weight.
"""

from typing import Any

from torch import Tensor

from rlzoo.algos.distillation import OPD
from rlzoo.models.policy import load_frozen


def top_k_loss(student: Tensor, rewards: Tensor, k: int | None) -> Tensor:
    """Returns one policy-gradient loss per position, [M], over the student's top k tokens.

    Each loss is minus the student's expected reward over these tokens. `rewards` is [M, V].
    """
    size = student.shape[-1]
    logprobs, tokens = student.topk(min(k or size, size))
    advantages = (logprobs.softmax(-1) * rewards.gather(-1, tokens)).detach()
    ratios = (logprobs - logprobs.detach()).exp()
    return -(ratios * advantages).sum(-1)


class TopKOPD(OPD):
    def __init__(
        self, *args: Any, divergence: Any = "reverse", top_k: int | None = 16, **shared: Any
    ) -> None:
        super().__init__(*args, divergence=divergence, top_k=top_k, **shared)

    def token_divergence(self, student: Tensor, teacher: Tensor, *others: Tensor) -> Tensor:
        return top_k_loss(student, teacher - student, self.top_k)


class DirectOPD(TopKOPD):
    """Rewards each token by how much the teacher's own RL training raised its log-prob.

    `teacher_base` is the teacher before RL.

    Set `lr` to a number: `lr="auto"` expects the loss to be a distance from the teacher, and this
    one is not.
    """

    other_models = ("teacher_base",)

    def __init__(self, *args: Any, teacher_base: str, **shared: Any) -> None:
        super().__init__(*args, **shared)
        self.teacher_base = teacher_base
        in_memory = (*self.traits.teacher_models, teacher_base)
        self.traits = self.traits._replace(teacher_models=in_memory)

    def build_models(self) -> None:
        super().build_models()
        self.frozen["teacher_base"] = load_frozen(self.teacher_base)

    def token_divergence(self, student: Tensor, teacher: Tensor, *others: Tensor) -> Tensor:
        return top_k_loss(student, teacher - others[0], self.top_k)
