"""Validates the policy, between two rollout steps or when Lightning asks for it.

`rlzoo.callbacks.validation` has the schedule, generates the responses and computes the metrics.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from rlzoo.callbacks.missing_references import separate_votes
from rlzoo.callbacks.validation import Validation, generate_split, split_metrics

if TYPE_CHECKING:
    from rlzoo.callbacks.state import Run
    from rlzoo.loop.engine_control import EngineControl
    from rlzoo.loop.reward_guard import RewardGuard
    from rlzoo.rollouts.stream import RolloutStream
    from rlzoo.types import Prompt


class Validator:
    """Runs validations and tests with the policy's current weights. All ranks must call it.

    Args:
        validation: the callback that schedules validations; None if Lightning schedules them.

    Attributes:
        seconds: the duration of the latest validation.
        validated: the suites whose scores are already in the current step's metrics row.
        test_prompts: the prompts of the test split, in `trainer.test`.
    """

    def __init__(
        self,
        validation: Validation | None,
        run: Run,
        stream: RolloutStream,
        engine_control: EngineControl,
        reward_guard: RewardGuard,
    ) -> None:
        self.validation = validation
        self.run = run
        self.stream = stream
        self.data = stream.data
        self.engine_control = engine_control
        self.reward_guard = reward_guard
        self.seconds = 0.0
        self.validated: set[str] = set()
        self.test_prompts: Sequence[Prompt] = ()

    def begin_row(self) -> None:
        """Forgets which suites were validated, since the metrics row of a new step begins."""
        self.validated = set()

    def due_suites(self, has_ended: bool, num_pilots: int) -> list[str]:
        """Returns the suites that are due after this step and have not been validated yet.

        Args:
            num_pilots: the pilot rollouts of an epoch that do not train; see `Validation.due`.
        """
        if self.validation is None:
            return []
        due = self.validation.due(self.data, has_ended, num_pilots)
        return [name for name in due if name not in self.validated]

    def validate(self, suites: Collection[str] = ()) -> dict[str, float]:
        """Validates on the named suites (default: all), and returns the metrics."""
        run = self.run
        self.distrust_engine_weights()
        self.stream.sync_weights()
        began = run.ledger.seconds
        metrics = (self.validation or Validation()).validate(run, self.data, suites)
        self.seconds = run.ledger.seconds - began
        run.offload.bring_back()
        self.distrust_engine_weights()
        self.reward_guard.refuse_spoiled()
        self.validated.update(suites)
        return metrics

    def distrust_engine_weights(self) -> None:
        """Marks the engine's weights as stale, unless the policy is still untrained.

        Callbacks such as Lightning's WeightAveraging swap the weights before a validation, and swap
        them back after it.
        """
        if self.run.ledger.updates > 0:
            self.engine_control.mark_stale()

    def test(self) -> dict[str, float]:
        """Returns the metrics of the test split. Its responses count as validation responses."""
        data = self.data
        self.stream.sync_weights()
        rollouts = generate_split(self.run, data, self.test_prompts)
        self.run.offload.bring_back()
        rollouts, agreement = separate_votes(rollouts, self.run.generator.reward)
        metrics = agreement | split_metrics(
            self.test_prompts, rollouts, data.val_responses, data.source_weights
        )
        return {f"test/{name}": value for name, value in metrics.items()}
