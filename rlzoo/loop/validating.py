"""Validates the policy, between two rollout steps or when Lightning asks for it.

All ranks must call these functions together. `rlzoo.callbacks.validation` decides when a validation
is due, generates its responses and computes its metrics.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from lightning import Trainer

from rlzoo.callbacks.state import Run
from rlzoo.callbacks.validation import Validation, generate_split, split_metrics
from rlzoo.learning.requirements import record_requirements
from rlzoo.loop.boundary import Boundary
from rlzoo.loop.epochs import is_at_max_steps
from rlzoo.loop.error_exit import ValidationStage
from rlzoo.loop.reward_guard import refuse_spoiled_rewards
from rlzoo.utils.ranks import all_gather

if TYPE_CHECKING:
    from rlzoo.loop.rollout_base import RolloutLoopBase


class RolloutBoundary(Boundary):
    """Runs the hooks at the end of a rollout step, and the validations that are due.

    Attributes:
        validated: the names of the validation suites whose scores are already in the step's metrics
            row.
    """

    loop: RolloutLoopBase
    validated: Collection[str] = ()

    def validate_if_due(self) -> None:
        """Collects the responses of background generation, then runs the due validations.

        Their scores are added to the step's metrics row.
        """
        with self.errors.catch():
            self._collect_queue()
            self._validate_due_suites()
        # A failed validation may have left the trainer offloaded, so move it back to the GPU.
        self.loop.run.offload.bring_back()

    def call_custom_callbacks(self) -> None:
        """Calls each callback's end-of-step hook, `on_boundary`.

        Warns if a callback needs an input that the run does not provide.
        """
        with record_requirements() as requirements:
            super().call_custom_callbacks()
        if (rollouts := self.loop.run.rollouts) is not None:
            self.loop.requirement_checks.warn_of_missing(requirements, rollouts)

    def validate_if_ended(self) -> None:
        """Runs this step's remaining validation benchmarks if a callback has ended the run."""
        if self.loop.run.ended_by is None or self.errors.first is not None:
            return
        with self.errors.catch():
            self._collect_queue()
            self._validate_due_suites()

    def _collect_queue(self) -> None:
        run = self.loop.run
        stop_queue_if_ending(run)
        run.queue.collect()
        run.row.setdefault("time/idle_share", self.loop.idle_share())

    def _validate_due_suites(self) -> None:
        loop = self.loop
        if loop.validation is None:
            return
        pilots = loop.step_costs.pilots - loop.step_costs.reused
        has_ended = loop.run.ended_by is not None or is_at_max_steps(self.trainer)
        due = loop.validation.due(loop.data, has_ended, pilots)
        if due and not self.has_validation:
            self.start_validation()
        if missing := [name for name in due if name not in self.validated]:
            loop.run.row |= validate_policy(loop, missing)
        self.validated = due


def validate_at_start(loop: RolloutLoopBase, trainer: Trainer) -> None:
    """Validates the policy before the first rollout step.

    Also validates after a resume if new scores cannot be compared with the earlier ones.
    """
    restarts = loop.checkpoint.restart_marks(loop.run, trainer) if loop.checkpoint else {}
    if loop.validation and (loop.data.rollout_step == 0 or restarts):
        loop.run.row |= validate_policy(loop) | restarts


def validate_policy(loop: RolloutLoopBase, suites: Collection[str] = ()) -> dict[str, float]:
    """Validates on the named benchmarks (default: all), and returns the metrics.

    Callbacks such as Lightning's WeightAveraging may swap the weights for a validation. So the
    engine's weights are marked as stale both before and after it, unless the policy is still
    untrained.
    """
    loop.engine_control.forget_sync()
    loop.sync_weights()
    began = loop.run.ledger.seconds
    metrics = (loop.validation or Validation()).validate(loop.run, loop.data, suites)
    loop.validation_seconds = loop.run.ledger.seconds - began
    loop.run.offload.bring_back()
    loop.engine_control.forget_sync()
    refuse_spoiled_rewards(loop)
    return metrics


def validate_for_lightning(loop: RolloutLoopBase, trainer: Trainer) -> dict[str, float]:
    """Returns the metrics of a validation that Lightning has started.

    Lightning's sanity check serves as the validation of the untrained policy, and is logged. A
    resumed run skips it.
    """
    if trainer.sanity_checking and loop.data.rollout_step:
        return {}
    with outside_of_step(loop.algo.device):
        loop.begin()
        metrics = validate_policy(loop)
        # With a small `val_check_interval`, a validation may run in the middle of a rollout step.
        # The step's remaining updates need the GPU.
        if loop.training_phase.is_open:
            loop.run.sleep_engine()
    if trainer.sanity_checking:
        loop.run.row |= metrics
    loop.error_exit.validation_stage = ValidationStage.IN_HOOKS
    return metrics


def evaluate_test_split(loop: RolloutLoopBase) -> dict[str, float]:
    """Returns the metrics of the test split, for `trainer.test`.

    Its responses are counted as validation responses in the run's costs.
    """
    prompts = loop.test_prompts
    k = loop.data.val_responses
    with outside_of_step(loop.algo.device):
        loop.begin()
        loop.sync_weights()
        rollouts = generate_split(loop.run, loop.data, prompts)
        loop.run.offload.bring_back()
        metrics = split_metrics(prompts, rollouts, k, loop.data.source_weights)
    return {f"test/{name}": value for name, value in metrics.items()}


def end_queued_episodes(loop: RolloutLoopBase) -> None:
    """Waits for the episodes that are running in the background, before a validation.

    If they were paused, they might hold sandboxes or locks that the validation's episodes need. All
    ranks must call it.
    """
    run = loop.run
    if loop.data.environment is None or not run.queue.workers:
        return
    loop.sync_weights()
    run.queue.wait(run.queue.steps, gives_up=lambda: is_ending(run))
    stop_queue_if_ending(run)
    run.offload.bring_back()


def stop_queue_if_ending(run: Run) -> None:
    """Stops generating queued steps on all ranks if any rank knows that the run is ending."""
    if any(all_gather(is_ending(run))):
        run.queue.stop()


def is_ending(run: Run) -> bool:
    """Returns whether this rank knows that no further rollout step will be trained on."""
    return run.ended_by is not None or run.received_signal is not None


@contextmanager
def outside_of_step(device: torch.device) -> Iterator[None]:
    """Temporarily undoes the autocast, dtype and inference mode of Lightning's validation.

    An engine keeps the tensors that it computes at its start: under autocast, vLLM's rotary table
    would be rounded to bfloat16. It also keeps the weights that it receives, and inference mode
    would make them read-only.
    """
    dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.inference_mode(False), torch.autocast(device.type, enabled=False):
            yield
    finally:
        torch.set_default_dtype(dtype)
