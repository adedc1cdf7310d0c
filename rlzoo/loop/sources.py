"""Where the responses of a rollout step come from. Each source returns them scored; collective."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from rlzoo.errors import UserError
from rlzoo.rollouts.ages import age_columns
from rlzoo.rollouts.generate import add_further_rounds
from rlzoo.rollouts.queue import QueuedStep, StepState

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.callbacks.state import Run
    from rlzoo.logs.pace import Pace
    from rlzoo.rollouts.datamodule import RolloutDataModule
    from rlzoo.types import Rollouts


class Loop(Protocol):
    """What the sources use of `rlzoo.loop.rollout.RolloutLoop`."""

    run: Run
    data: RolloutDataModule
    algo: PolicyAlgorithm
    pace: Pace

    @property
    def updates_per_step(self) -> int: ...
    def allocate(self) -> None: ...
    def sync_weights(self) -> None: ...
    def observe(self, rollouts: Rollouts) -> None: ...


def source_of(run: Run, data: RolloutDataModule) -> Callable[[Loop], Rollouts]:
    """The source of the next step. What a checkpoint holds of another source trains first."""
    if data.replay_files:
        return from_files
    if not run.queue.steps and (data.partial_rollout_tokens or run.partial.has_groups):
        return from_partial_rollouts
    return from_queue


def from_queue(loop: Loop) -> Rollouts:
    """The groups of the step's own prompts, with their pilots and the sampler's further rounds."""
    run = loop.run
    data = loop.data
    fill_queue(loop, size=1 + data.max_staleness, is_first_due=True)
    prompts, rollouts = run.queue.take_oldest()
    if rollouts.lag and loop.algo.tis_cap is None:
        raise UserError(
            f"The checkpoint holds a rollout step that was generated {rollouts.lag} updates"
            " ago (pipeline=one_step), and algo.tis_cap=null would train on it as if it"
            " were on-policy. Set algo.tis_cap=2.0."
        )
    if run.prefetches or rollouts.lag:
        run.row["lag/updates"] = rollouts.lag
    counts = run.pilots.counts(data)
    pilots = (run.pilots.pieces(data), sum(counts[prompt.id] for prompt in prompts))
    rollouts = add_further_rounds(run.generator, data, prompts, rollouts, loop.observe, *pilots)
    rollouts = run.pilots.add_to(rollouts, prompts, data, run.generator)
    if data.max_staleness:
        run.row |= age_columns(rollouts, "staleness")
    if run.prefetches:  # the engine is free for the next step
        fill_queue(loop, size=1)
    return rollouts


def from_partial_rollouts(loop: Loop) -> Rollouts:
    """The groups that end in this step."""
    run = loop.run
    data = loop.data
    loop.sync_weights()
    run.pilots.clear()  # of a run that is resumed with partial rollouts
    rollouts = run.partial.generate(run.generator, data, loop.observe)
    run.row |= run.partial.metrics(rollouts, data.params)
    return rollouts


def from_files(loop: Loop) -> Rollouts:
    """The responses that another run has recorded for this step."""
    loop.data.next_prompts()
    rollouts = loop.data.replayed()
    loop.run.ledger.record_responses("replay", rollouts.lengths.tolist())
    return rollouts


def fill_queue(loop: Loop, size: int, is_first_due: bool = False) -> None:
    """Sees to it that so many steps are under way, with the policy's present weights; fewer if the
    run will not train on them, or their budgets cannot be set yet. Collective.

    Args:
        is_first_due: whether the first of them trains next.
    """
    run = loop.run
    data = loop.data
    queue = run.queue
    while len(queue.steps) < size:
        if data.steps_ahead and not may_draw_ahead(loop):
            break
        if not data.has_budgets:
            loop.allocate()
        queue.steps.append(draw_step(run, data))
    if not all(step.is_complete for step in queue.steps[:size]):
        loop.sync_weights()
    for step in queue.steps[:size]:
        if step.state is StepState.WAITING:
            queue.start(step, is_first_due and step is queue.steps[0], run.pilots.counts(data))


def draw_step(run: Run, data: RolloutDataModule) -> QueuedStep:
    """The prompts of the upcoming step, with their budgets less the pilots that train."""
    rollout_step = data.upcoming_step
    prompts, budgets = data.next_prompts()
    spares = data.spare_prompts(prompts)
    prompts = prompts + spares
    budgets = budgets + [data.responses_per_prompt] * len(spares)
    pilots = run.pilots.counts(data)
    missing = [n - pilots[prompt.id] for prompt, n in zip(prompts, budgets, strict=True)]
    data.step_queued()
    return QueuedStep(rollout_step, prompts, missing)


def may_draw_ahead(loop: Loop) -> bool:
    """Whether the upcoming step may start before the earlier ones have trained. New budgets wait
    for them if they need pilots, and with `pipeline=one_step`, whose samplers see every result."""
    data = loop.data
    can_allocate = data.max_staleness > 0 and not data.sampler.pilots
    if data.replay_files or not (data.has_budgets or can_allocate):
        return False
    last_step = loop.pace.last_step
    return (last_step is None or data.upcoming_step < last_step) and is_within_limits(loop)


def is_within_limits(loop: Loop) -> bool:
    """Whether the steps that are drawn will leave the run below its limits, even if all their
    responses are as long as they can be. Time limits and signals are not predictable."""
    run = loop.run
    ledger = run.ledger
    responses = sum(sum(step.budgets) for step in run.queue.steps)
    longest = max(loop.data.params.max_response_tokens, run.generator.mean_length())
    expected = (
        (run.limits.max_responses, ledger.responses + responses),
        (run.limits.max_own_responses, ledger.own_responses + responses),
        (run.limits.max_tokens, ledger.tokens + responses * longest),
        (run.limits.max_updates, ledger.updates + loop.data.steps_ahead * loop.updates_per_step),
    )
    return all(limit is None or spent < limit for limit, spent in expected)
