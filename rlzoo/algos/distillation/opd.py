from collections.abc import Mapping
from typing import Annotated, Any, Literal, Unpack

import torch
from torch import Tensor

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.algos.base.needs import CLIP_SETTINGS, TIS_SETTINGS, Needs, ignores
from rlzoo.algos.base.teachers import add_teachers
from rlzoo.algos.distillation.divergence import frozen_head, vocabulary_divergence
from rlzoo.algos.distillation.teachers import TeacherModels, Teachers
from rlzoo.errors import UserError
from rlzoo.learning.losses import LossOutput, token_level, zero_without_advantage
from rlzoo.learning.traits import Traits
from rlzoo.models.frozen import within_vocabulary
from rlzoo.models.logprobs import response_hidden, response_scores, scatter
from rlzoo.models.source import Policy
from rlzoo.types import OptimizerFactory, Overridable, RolloutBatch, Rollouts
from rlzoo.types.kwargs import OPDKwargs
from rlzoo.utils.values import AtLeast1, LearningRate, Positive, Text


class OPD(PolicyAlgorithm):
    """On-policy distillation (arXiv:2306.13649): a teacher scores each token of the student.

    Rewards do not train; they only measure accuracy. Departs from the paper in the clipped ratio of
    the policy gradient. The paper takes the divergence of distributions, and mixes in responses of
    the teacher.

    Args:
        policy: the directory or hub name of a model, or a function that builds it.
        lr: peak learning rate, or "auto"; None chooses by the model's size and LoRA.
        lora: trains low-rank adapters, such as `{"r": 16}`; None trains all weights.
        teacher: a model with the policy's vocabulary: a directory, a hub name, a function or the
            address of a vLLM server; or a dictionary with one for each value of a column. None
            reads the log-probs that were recorded with the rollouts of `replay`.
        teacher_column: the column of the data whose value chooses among several teachers.
        teacher_coef: weight of the divergence from the teacher.
        updates: optimizer steps per rollout step; the signal is of the policy that generated.
        divergence: "sampled" compares the generated tokens: their advantage is log p_teacher -
            log p_student, the policy gradient of the reverse KL. The others compare distributions
            and are the loss itself: "reverse" KL(student || teacher), "forward" KL(teacher ||
            student), "mixed" their Jensen-Shannon divergence.
        top_k: number of the teacher's most likely tokens that are compared, with all others as
            one; None compares the full vocabulary.

    `PolicyAlgorithm.__init__` explains the arguments that all algorithms share.
    """

    traits = Traits(uses_rewards=False)

    def __init__(
        self,
        policy: Policy,
        optimizer: OptimizerFactory | None = None,
        *,
        lr: LearningRate | None = None,
        lora: Mapping[str, Any] | None = None,
        teacher: TeacherModels = None,
        teacher_column: Text | None = None,
        teacher_coef: Positive = 1.0,
        divergence: Literal["sampled", "reverse", "forward", "mixed"] = "sampled",
        top_k: Annotated[
            AtLeast1 | None, Needs("divergence", ("reverse", "forward", "mixed"))
        ] = None,
        updates: AtLeast1 = 1,
        **shared: Unpack[OPDKwargs],
    ) -> None:
        if divergence != "sampled":
            self.uses_advantages = False  # before `check_options` reads it
        super().__init__(policy, optimizer, lr=lr, lora=lora, updates=updates, **shared)
        teachers = Teachers(teacher, teacher_column, teacher_coef, self.temperature)
        add_teachers(self, teachers)
        self.teacher_coef = teacher_coef
        self.divergence = divergence
        self.top_k = top_k
        if divergence != "sampled":
            self.credit_scores = ()
            if not teachers.is_one_model:
                raise UserError(
                    f"algo.divergence={divergence} needs the weights of one teacher. Set"
                    " algo.teacher to a directory or hub name, or algo.divergence=sampled."
                )

    def compute_advantages(self, rollouts: Rollouts) -> Overridable[Tensor]:
        return torch.zeros(len(rollouts))  # the teacher's are added

    @token_level
    def policy_scores(self, batch: RolloutBatch) -> dict[str, Tensor]:
        """In training with a `divergence`, also returns its value at each token, [B, T]."""
        if self.divergence == "sampled" or not torch.is_grad_enabled():
            return super().policy_scores(batch)
        policy = self.policy
        teacher = self.frozen["teacher"]
        hidden = response_hidden(policy, batch)
        scores = response_scores(policy, batch, self.temperature, hidden, self.entropy_gradient)
        with self.ledger.phase("teacher"), torch.no_grad():
            ids = within_vocabulary(batch, teacher)
            teacher_hidden = response_hidden(teacher, ids)
            head = frozen_head(teacher, self.temperature)
        divergence = vocabulary_divergence(
            policy, hidden, head, teacher_hidden, self.divergence, self.top_k
        )
        return scores._asdict() | {"divergence": scatter(divergence, batch.response_mask)}

    @token_level
    @zero_without_advantage
    @ignores(*CLIP_SETTINGS, *TIS_SETTINGS, unless=Needs("divergence", ("sampled",)))
    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        """Returns the clipped surrogate, or 0 if the loss is a divergence of distributions."""
        if self.divergence == "sampled":
            return super().policy_loss(logprobs, batch)
        return LossOutput((0 * logprobs).sum(), {})

    @token_level
    @zero_without_advantage
    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput | None:
        """Returns the divergence from the teacher's distribution, if that is the loss."""
        if self.divergence == "sampled":
            return None
        total = (batch.weights * scores["divergence"]).sum()
        return LossOutput(self.teacher_coef * total, {"divergence": total.detach()})
