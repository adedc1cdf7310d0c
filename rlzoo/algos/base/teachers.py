"""Attaches teacher models to an algorithm, for its advantages or a distillation loss."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from rlzoo.algos.base.arguments import require_saved
from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.errors import UserError

if TYPE_CHECKING:
    from rlzoo.algos.distillation.teachers import Teachers


def add_teachers(algo: PolicyAlgorithm, teachers: Teachers) -> None:
    """Attaches teachers to an algorithm. Call it in the algorithm's constructor."""
    algo.teachers = teachers
    algo.traits = algo.traits._replace(teacher_models=tuple(teachers.models.values()))
    if not algo.traits.compares_distributions:
        algo.credit_scores = tuple(dict.fromkeys((*algo.credit_scores, "old_logprobs")))


def teachers_class(teachers: Any) -> Callable[..., Teachers]:
    """Returns the class that manages the teachers, importing it if `teachers` is a path."""
    require_saved({"teachers": teachers})
    if isinstance(teachers, str):
        path = teachers
        teachers = pkgutil.resolve_name(path)
        # The path may come from a checkpoint, which must not choose any function to call.
        if not (isinstance(teachers, type) and hasattr(teachers, "add_advantages")):
            raise UserError(
                f"teachers={path!r} is not a class like rlzoo.algos.distillation.teachers.Teachers."
                " Name such a class, or pass your own function as an object."
            )
    return cast("Callable[..., Teachers]", teachers)
