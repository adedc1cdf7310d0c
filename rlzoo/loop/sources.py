"""Gets a rollout step's responses from the inference engine or from another run's files.

The three sources are the queue of steps, partial rollouts, and the files of another run.

Each source returns scored responses, and all ranks must call it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from rlzoo.errors import UserError
from rlzoo.rollouts.ages import age_columns
from rlzoo.rollouts.generate import add_further_rounds
from rlzoo.rollouts.queue import QueuedStep, StepState

if TYPE_CHECKING:
    from rlzoo.callbacks.state import Run
    from rlzoo.loop.rollout import RolloutLoop
    from rlzoo.rollouts.datamodule import RolloutDataModule
    from rlzoo.types import Rollouts


def source_of(run: Run, data: RolloutDataModule) -> Callable[[RolloutLoop], Rollouts]:
    """Returns the function that provides the responses of the next rollout step.

    If a checkpoint holds unfinished work of another source, that work is trained on first.
    """
    if data.replay_files:
        return from_files
    if not run.queue.steps and (data.partial_rollout_tokens or run.partial.has_groups):
        return from_partial_rollouts
    return from_queue


def from_queue(loop: RolloutLoop) -> Rollouts:
    """Returns the responses of the oldest queued step, and waits for them if necessary.

    They include the pilots that are reused for training, and any further generation rounds that the
    sampler asks for.
    """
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
    # The engine is free now, so it starts on the next step while this one trains.
    if run.prefetches:
        fill_queue(loop, size=1)
    return rollouts


def from_partial_rollouts(loop: RolloutLoop) -> Rollouts:
    """Continues the partial rollouts, and returns the groups that finish in this step."""
    run = loop.run
    data = loop.data
    loop.sync_weights()
    # Partial rollouts never train on pilot responses, which only estimate a prompt's difficulty.
    # Drop any that were restored from a checkpoint.
    run.pilots.clear()
    rollouts = run.partial.generate(run.generator, data, loop.observe)
    run.row |= run.partial.metrics(rollouts, data.params)
    return rollouts


def from_files(loop: RolloutLoop) -> Rollouts:
    """Returns the responses that another run recorded for this step (`replay=`)."""
    loop.data.next_prompts()
    rollouts = loop.data.replayed()
    loop.run.ledger.record_responses("replay", rollouts.lengths.tolist())
    return rollouts


def fill_queue(loop: RolloutLoop, size: int, is_first_due: bool = False) -> None:
    """Queues and starts rollout steps with the current weights, until `size` are queued.

    It starts fewer if the run will end before training on them, or if their budgets cannot be set
    yet. All ranks must call it.

    Args:
        is_first_due: whether the first step in the queue is the one to train on right now.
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
    """Takes the next rollout step's prompts from the data, and returns them as a queue entry.

    Pilots that will be reused for training are subtracted from each prompt's budget.
    """
    rollout_step = data.upcoming_step
    prompts, budgets = data.next_prompts()
    spares = data.spare_prompts(prompts)
    prompts = prompts + spares
    budgets = budgets + [data.responses_per_prompt] * len(spares)
    pilots = run.pilots.counts(data)
    missing = [n - pilots[prompt.id] for prompt, n in zip(prompts, budgets, strict=True)]
    data.step_queued()
    return QueuedStep(rollout_step, prompts, missing)


def may_draw_ahead(loop: RolloutLoop) -> bool:
    """Returns whether the next step may start generating before earlier steps have trained.

    If it needs new budgets, it must wait in two cases: the sampler generates pilots, or the run has
    `pipeline=one_step`, where the sampler sees all earlier results before it sets budgets.
    """
    data = loop.data
    can_allocate = data.max_staleness > 0 and not data.sampler.pilots
    if data.replay_files or not (data.has_budgets or can_allocate):
        return False
    last_step = loop.pace.last_step
    return (last_step is None or data.upcoming_step < last_step) and is_within_limits(loop)


def is_within_limits(loop: RolloutLoop) -> bool:
    """Returns whether the run will still be below its limits after all queued steps.

    It assumes that every response has the maximum length. Time limits and signals cannot be
    predicted, and are ignored.
    """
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
