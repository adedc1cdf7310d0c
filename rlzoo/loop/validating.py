"""Validates the policy: between two steps, or when Lightning asks for it; collective.

`rlzoo.callbacks.validation` has the schedule, the responses and the metrics.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from lightning import Trainer

from rlzoo.callbacks.state import Run
from rlzoo.callbacks.validation import Validation, generate_split, split_metrics
from rlzoo.loop.boundary import Boundary
from rlzoo.loop.error_exit import ValidationStage
from rlzoo.loop.reward_guard import refuse_spoiled_rewards
from rlzoo.utils.ranks import all_gather

if TYPE_CHECKING:
    from rlzoo.loop.rollout_base import RolloutLoopBase


class RolloutBoundary(Boundary):
    """The end of a rollout step, with the loop's own validation.

    Attributes:
        validated: the suites whose scores the row has.
    """

    loop: RolloutLoopBase
    validated: Collection[str] = ()

    def validate_if_due(self) -> None:
        """Collects the queued steps, and adds the scores of the suites that are due to the row."""
        with self.errors.catch():
            self._collect_queue()
            self._validate_due_suites()
        self.loop.run.offload.bring_back()  # after a validation that has failed

    def validate_if_ended(self) -> None:
        """Adds the scores of the other suites, if a callback has ended the run meanwhile."""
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
        due = loop.validation.due(loop.data, loop.run.ended_by is not None, pilots)
        if due and not self.has_validation:
            self.start_validation()
        if missing := [name for name in due if name not in self.validated]:
            loop.run.row |= validate_policy(loop, missing)
        self.validated = due


def validate_at_start(loop: RolloutLoopBase, trainer: Trainer) -> None:
    """Validates before the first step, and after a resume that changes what the scores mean."""
    restarts = loop.checkpoint.restart_marks(loop.run, trainer) if loop.checkpoint else {}
    if loop.validation and (loop.data.rollout_step == 0 or restarts):
        loop.run.row |= validate_policy(loop) | restarts


def validate_policy(loop: RolloutLoopBase, suites: Collection[str] = ()) -> dict[str, float]:
    """Validates on some suites, or on all. Lightning's WeightAveraging and other callbacks may
    change the weights for a validation, so the engine gets them before and after it."""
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
    """The metrics of a validation that Lightning runs. Its check before the training is the
    validation of the untrained policy, which is logged; a resumed run needs none."""
    if trainer.sanity_checking and loop.data.rollout_step:
        return {}
    with outside_of_step(loop.algo.device):
        loop.begin()
        metrics = validate_policy(loop)
        if loop.training_phase.is_open:  # val_check_interval may be a part of a rollout step
            loop.run.sleep_engine()
    if trainer.sanity_checking:
        loop.run.row |= metrics
    loop.error_exit.validation_stage = ValidationStage.IN_HOOKS
    return metrics


def evaluate_test_split(loop: RolloutLoopBase) -> dict[str, float]:
    """The metrics of the test split, for `trainer.test`. The ledger counts its responses with
    those of validations."""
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
    """Lets the episodes of later steps end before a validation; collective. While they waited
    for the engine, they might hold sandboxes or locks that its episodes need."""
    run = loop.run
    if loop.data.environment is None or not run.queue.workers:
        return
    loop.sync_weights()
    run.queue.wait(run.queue.steps, gives_up=lambda: is_ending(run))
    stop_queue_if_ending(run)
    run.offload.bring_back()


def stop_queue_if_ending(run: Run) -> None:
    """Gives up the later steps on all ranks if one knows that the run ends."""
    if any(all_gather(is_ending(run))):
        run.queue.stop()


def is_ending(run: Run) -> bool:
    """Whether this rank knows that no further rollout step trains."""
    return run.ended_by is not None or run.received_signal is not None


@contextmanager
def outside_of_step(device: torch.device) -> Iterator[None]:
    """Undoes the modes in which Lightning runs `validation_step` and `test_step`.

    An engine keeps what it computes at its start: under autocast, vLLM's rotary table would be
    rounded to bfloat16. It also keeps the weights that it gets, which inference mode would lock.
    """
    dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.inference_mode(False), torch.autocast(device.type, enabled=False):
            yield
    finally:
        torch.set_default_dtype(dtype)
