"""The checks that run in every rollout step, between its generation and its updates."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rlzoo.learning.requirements import Requirement, record_requirements

if TYPE_CHECKING:
    from rlzoo.loop.checks.engine_checks import EngineChecks
    from rlzoo.loop.checks.requirement_checks import RequirementChecks
    from rlzoo.types import Rollouts


class StepChecks:
    """Checks that a step has what its hooks need, and that the engine sampled from the policy."""

    def __init__(self, engine: EngineChecks, requirements: RequirementChecks) -> None:
        self.engine = engine
        self.requirements = requirements
        # What the hooks in the latest `watching` block have declared that they need.
        self.declared: list[Requirement] = []

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Records what the hooks called in this block need, such as correctness labels."""
        with record_requirements() as declared:
            yield
        self.declared = list(declared)

    def warn_of_missing(self, rollouts: Rollouts) -> None:
        """Warns once about each recorded need that the step's rollouts do not meet."""
        self.requirements.warn_of_missing(self.declared, rollouts)

    def before_updates(self, rollouts: Rollouts) -> None:
        """Runs the checks that are due before a step trains. All ranks must call it."""
        self.engine.report_mismatch()
        self.warn_of_missing(rollouts)
        self.engine.check_sampling()
