"""The base class of the distillation algorithms, with the loss on next-token distributions."""

from typing import Annotated, Any, Literal

import torch
from torch import Tensor

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.algos.base.needs import CLIP_SETTINGS, TIS_SETTINGS, Needs, ignores
from rlzoo.algos.base.protocols import NO_TEACHER
from rlzoo.algos.distillation.divergence import (
    Comparison,
    token_divergence,
    vocabulary_divergence,
)
from rlzoo.algos.distillation.teacher_passes import TeacherInput, teacher_states
from rlzoo.learning.losses import LossOutput, token_level, zero_without_advantage
from rlzoo.models.logprobs import response_hidden, response_scores, scatter
from rlzoo.models.rounding import fail_check
from rlzoo.models.source import Policy
from rlzoo.types import OptimizerFactory, RolloutBatch, Rollouts
from rlzoo.utils.introspection import checks_arguments
from rlzoo.utils.overriding import default_hooks
from rlzoo.utils.values import AtLeast1


@checks_arguments
class Distillation(PolicyAlgorithm):
    """Base class of OPD and OPSD, which train the policy to match a teacher.

    Student and teacher are compared either on the sampled tokens or on whole token distributions.

    Whole distributions are too large to store, so in that case the teachers run in each training
    pass.

    Args:
        divergence: how student and teacher are compared. "sampled" gives each generated token the
            advantage log p_teacher - log p_student, which is the policy gradient of the reverse KL.
            The other choices use a divergence of the distributions as the loss: "reverse" is
            KL(student || teacher), "forward" KL(teacher || student), and "mixed" the Jensen-Shannon
            divergence.
        top_k: compares only the k most likely tokens and the total probability of all others; None
            compares the full vocabulary.
        top_k_of: whether the "teacher" or the "student" determines the `top_k` tokens.

    Attributes:
        other_models: names of further models in `frozen`. They run on the teacher's input too, and
            `token_divergence` gets their distributions.
        keeps_policy_gradient: whether the policy-gradient loss is kept in addition to a divergence
            of distributions.
    """

    other_models: tuple[str, ...] = ()
    keeps_policy_gradient = False
    teacher_coef = 1.0

    def __init__(
        self,
        policy: Policy,
        optimizer: OptimizerFactory | None = None,
        *,
        divergence: Literal["sampled", "reverse", "forward", "mixed"] = "sampled",
        top_k: Annotated[
            AtLeast1 | None, Needs("divergence", ("reverse", "forward", "mixed"))
        ] = None,
        top_k_of: Annotated[Literal["teacher", "student"], Needs("top_k")] = "teacher",
        **shared: Any,
    ) -> None:
        # Set `uses_advantages` before calling `super().__init__`, whose `check_options` call reads
        # this attribute.
        if divergence != "sampled":
            self.uses_advantages = self.keeps_policy_gradient
            self.traits = self.traits._replace(compares_distributions=True)
        else:
            self.credit_scores = (*self.credit_scores, "old_logprobs")
        super().__init__(policy, optimizer, **shared)
        self.divergence = divergence
        self.top_k = top_k
        self.top_k_of = top_k_of
        is_replaced = type(self).token_divergence is not Distillation.token_divergence
        if is_replaced and divergence == "sampled":
            fail_check(
                f"{type(self).__name__}.token_divergence has no effect with"
                " algo.divergence=sampled. Set algo.divergence=reverse, forward or mixed."
            )

    def token_divergence(self, student: Tensor, teacher: Tensor, *others: Tensor) -> Tensor:
        """Returns the loss at each of M token positions, [M].

        The default computes the divergence that `divergence` and `top_k` select.

        Called for one block of positions at a time, and again in the backward pass. So it must
        treat each position independently, and must not log, change any state or use random numbers.

        Args:
            student: [M, V] float32, the student's log-probs over the vocabulary, with gradient.
            teacher: the teacher's log-probs, in the same shape, without gradient.
            others: the log-probs of each model in `other_models`, in the same form as `teacher`.
        """
        assert self.divergence != "sampled"
        return token_divergence(student, teacher, self.divergence, self.top_k, self.top_k_of)

    def assign_teachers(self, rollouts: Rollouts) -> Tensor:
        """Returns the index of each response's teacher, [N], or `NO_TEACHER` if it has none.

        The result becomes `batch.teacher_index`. Called once in each rollout step, unless
        `divergence` is "sampled". It also adds the teachers' tokens to the run's cost counters.
        """
        raise NotImplementedError

    def teacher_inputs(self, batch: RolloutBatch) -> dict[str, TeacherInput]:
        """Returns each teacher's input for a microbatch, keyed by the teacher's name.

        The names are those that `logprobs` takes as `model`. All ranks must return the same names
        in the same order.
        """
        raise NotImplementedError

    def _run_teachers(self, batch: RolloutBatch) -> list[Comparison]:
        comparisons = []
        with self.ledger.phase("teacher"), torch.no_grad():
            for name, inputs in self.teacher_inputs(batch).items():
                teacher = teacher_states(self, name, inputs)
                others = [teacher_states(self, x, inputs, is_extra=True) for x in self.other_models]
                if len(inputs.positions):
                    comparisons.append(Comparison(inputs.positions, [teacher, *others]))
        return comparisons

    @default_hooks
    @token_level
    def policy_scores(self, batch: RolloutBatch) -> dict[str, Tensor]:
        """Runs the policy, and adds the per-token `divergence`, [B, T], if training needs it."""
        if not (self.traits.compares_distributions and torch.is_grad_enabled()):
            return super().policy_scores(batch)
        # The teachers run first, before the student's activations take up memory.
        comparisons = self._run_teachers(batch)
        policy = self.policy
        hidden = response_hidden(policy, batch)
        scores = response_scores(policy, batch, self.temperature, hidden, self.entropy_gradient)
        divergence = vocabulary_divergence(
            policy, hidden, comparisons, self.temperature, self.token_divergence
        )
        return scores._asdict() | {"divergence": scatter(divergence, batch.response_mask)}

    @token_level
    @zero_without_advantage
    @ignores(*CLIP_SETTINGS, *TIS_SETTINGS, unless=Needs("divergence", ("sampled",)))
    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        """Returns the clipped surrogate loss, or 0 if training minimizes a divergence instead."""
        if self.uses_advantages:
            return super().policy_loss(logprobs, batch)
        return LossOutput((0 * logprobs).sum(), {})

    @token_level
    @zero_without_advantage
    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput | None:
        """Returns the loss on the student-teacher divergence; None with `divergence="sampled"`."""
        if not self.traits.compares_distributions:
            return None
        weights = batch.weights * (batch.teacher_index != NO_TEACHER)
        total = (weights * scores["divergence"]).sum()
        return LossOutput(self.teacher_coef * total, {"divergence": total.detach()})
