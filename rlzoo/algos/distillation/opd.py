from collections.abc import Mapping
from typing import Any, Unpack

import torch
from torch import Tensor

from rlzoo.algos.base.protocols import NO_TEACHER
from rlzoo.algos.base.teachers import add_teachers
from rlzoo.algos.distillation.base import Distillation
from rlzoo.algos.distillation.teacher_passes import TeacherInput, sequences_by_teacher
from rlzoo.algos.distillation.teachers import TeacherModels, Teachers
from rlzoo.errors import UserError
from rlzoo.learning.traits import Traits
from rlzoo.models.source import Policy
from rlzoo.types import OptimizerFactory, Overridable, RolloutBatch, Rollouts
from rlzoo.types.kwargs import OPDKwargs
from rlzoo.utils.introspection import checks_arguments
from rlzoo.utils.values import AtLeast1, LearningRate, Positive, Text


@checks_arguments
class OPD(Distillation):
    """On-policy distillation (arXiv:2306.13649): a teacher scores each token of the student.

    Rewards do not enter the loss. The defaults depart from the paper: they use a policy gradient
    with a clipped ratio. The paper minimizes the divergence of whole distributions, and mixes in
    responses of the teacher.

    Args:
        policy: the directory or hub name of a model, or a function that builds it.
        lr: peak learning rate, or "auto". The default depends on the model's size and on LoRA.
        lora: trains low-rank adapters, such as `{"r": 16}`; None means full fine-tuning.
        teacher: a model with the policy's vocabulary: a directory, a hub name, a function or the
            address of a vLLM server. For several teachers, a dictionary with one for each value of
            `teacher_column`. None reads the teacher's log-probs from the rollouts of `replay`.
        teacher_column: the column of the data whose value chooses among several teachers.
        teacher_coef: weight of the divergence from the teacher.
        updates: optimizer steps per pass over a rollout step. The advantages are computed once,
            before the first update.

    `Distillation` explains `divergence`, `top_k` and `top_k_of`.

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
        updates: AtLeast1 = 1,
        **shared: Unpack[OPDKwargs],
    ) -> None:
        super().__init__(policy, optimizer, lr=lr, lora=lora, updates=updates, **shared)
        teachers = Teachers(teacher, teacher_column, teacher_coef, self.temperature)
        add_teachers(self, teachers)
        self.teacher_coef = teacher_coef
        if self.divergence != "sampled" and not teachers.are_in_memory:
            raise UserError(
                f"algo.divergence={self.divergence} needs the weights of every teacher. Set"
                " algo.teacher to directories or hub names, or algo.divergence=sampled."
            )

    def compute_advantages(self, rollouts: Rollouts) -> Overridable[Tensor]:
        # With `divergence="sampled"`, `Teachers.add_advantages` later adds the teacher's term to
        # these zeros.
        return torch.zeros(len(rollouts))

    def assign_teachers(self, rollouts: Rollouts) -> Tensor:
        assert isinstance(self.teachers, Teachers) and rollouts.selected is not None
        names = [*self.teachers.models]
        indices = torch.full((len(rollouts),), NO_TEACHER)
        for i in rollouts.selected.nonzero()[:, 0].tolist():
            prompt = rollouts.prompts[int(rollouts.group_ids[i])]
            indices[i] = names.index(self.teachers.name_of(prompt))
            self.ledger.record_passes("teacher", self.passes * rollouts.num_tokens(i))
        return indices

    def teacher_inputs(self, batch: RolloutBatch) -> dict[str, TeacherInput]:
        assert self.teachers is not None
        inputs = {}
        for index, name in enumerate(self.teachers.models):
            is_scored = batch.teacher_index == index
            rows = None
            if not is_scored[batch.response_mask].all():
                rows = [row for other, row in sequences_by_teacher(batch) if other == index]
            inputs[name] = TeacherInput.of(batch, is_scored, rows)
        return inputs
