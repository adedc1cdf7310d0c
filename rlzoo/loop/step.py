"""One rollout step of reinforcement learning, from top to bottom.

    RolloutLoop.updates      the sampler sets budgets, the engine generates, the reward scores
        prepare_updates      select, shape_rewards, compute_advantages, log-probs, microbatches
        training_step        one optimizer step per update; Lightning calls it
    RolloutLoop.end_step     validates, calls `on_boundary`, logs, saves, stops at a limit

The functions need no loop or Trainer, so `rlzoo.testing` calls them directly.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from lightning import Trainer
from torch import Tensor

from rlzoo.learning import microbatching
from rlzoo.learning.advantages import response_advantages
from rlzoo.learning.selection import (
    add_unselected,
    excluded_responses,
    selected_groups,
)
from rlzoo.logs.ledger import LOGPROB_PHASE
from rlzoo.loop.boundary import Boundary
from rlzoo.loop.checks.mistakes import hook_results
from rlzoo.loop.checks.signal import missing_signal, warn_of_single_responses
from rlzoo.loop.epochs import is_at_max_steps, remaining_updates
from rlzoo.loop.out_of_memory import Repeat, run_once
from rlzoo.loop.policy_change import ChangeMeter, begin_measuring
from rlzoo.loop.prompt_choice import count_prompts
from rlzoo.loop.replay import detach_scores, restore_step, training_record
from rlzoo.loop.step_records import record_costs, record_results, restore_rewards
from rlzoo.loop.stored_responses import (
    ScoreGroups,
    add_stored_responses,
    checked_stored_responses,
    rescore_groups,
)
from rlzoo.loop.trainer_state import publish
from rlzoo.loop.wiring import RolloutWiring
from rlzoo.models.frozen import AVERAGE
from rlzoo.rollouts.learner import Horizon
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.filtering import filter_by_sampler
from rlzoo.samplers.hook_results import checked_weights
from rlzoo.types import Credit, DeclaredScores, NoSuchScore, RolloutBatch, Rollouts, Update
from rlzoo.utils.overriding import default_hooks, overrides
from rlzoo.utils.placement import placement_of
from rlzoo.utils.ranks import raise_errors_of_others

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

SCORING = "a scoring pass"


@default_hooks
class RolloutLoop(RolloutWiring):
    """The loop of online RL: turns the data module's rollout steps into Lightning's updates."""

    # Measures how far the current step moves the policy; None in steps that are not measured.
    change_meter: ChangeMeter | None = None

    def updates(self) -> Iterator[Update]:
        """Yields the updates of one rollout step after another, until Lightning ends the epoch.

        Lightning trains on each update before it asks for the next.
        """
        algo = self.algo
        while True:
            self.unoptimized.check()
            # At the start of an epoch, the sampler's own hook has already done this.
            self.stream.ensure_budgets()
            with self.step_metrics.recording(), self.checks.watching():
                rollouts = self.next_rollouts()
                updates = self.prepare(rollouts)
            self.reward_guard.refuse_spoiled()
            self.checks.before_updates(rollouts)
            self.change_meter = begin_measuring(algo, rollouts, self.memory.repeat)
            yield from remaining_updates(algo.trainer, updates)
            self.complete_row(algo.trainer)

    def next_rollouts(self) -> Rollouts:
        horizon = Horizon(self.pace.last_step, self.updates_per_step)
        self.run.rollouts = self.stream.next(horizon)
        return self.run.rollouts

    def prepare(self, rollouts: Rollouts) -> list[Update]:
        bar = self.run.bars.phase(LOGPROB_PHASE, len(rollouts), "responses")
        generator = self.run.generator
        score_groups = generator.score_groups if generator.reward.grouped else None
        with self.run.ledger.phase(LOGPROB_PHASE), bar as advance:
            updates = prepare_updates(
                rollouts, self.algo, advance, self.sampler, self.memory.repeat, score_groups
            )
        self.training_phase.packed_tokens = self.algo.tokens_per_microbatch
        self.training_phase.num_microbatches = sum(len(update.microbatches) for update in updates)
        if reason := missing_signal(rollouts, self.algo):
            self.run.bars.print_line(f"no signal: {reason}")
        return updates

    def on_train_batch_start(self, *args: Any) -> None:
        if self.stream.has_open_step:
            raise_errors_of_others()
            self.stream.commit_step()
            # The step can no longer be undone, so every later checkpoint must count its prompts.
            assert self.run.rollouts is not None
            count_prompts(self.run.prompt_counts, self.run.rollouts, self.data)
        super().on_train_batch_start(*args)
        if self.change_meter is not None:
            self.change_meter.before_update()

    def end_step(self, trainer: Trainer) -> None:
        """Validates, logs, saves, and stops if a limit is reached."""
        run = self.run
        self.engine_control.mark_stale()
        if self.change_meter is not None:
            run.row |= self.change_meter.finish()
            self.change_meter = None
        boundary = Boundary(self, trainer)
        self.validator.begin_row()
        self.validate_if_due(boundary)
        # A failed validation may have left the trainer offloaded.
        run.offload.bring_back()
        with self.checks.watching():
            boundary.call_custom_callbacks()
        if run.rollouts is not None:
            self.checks.warn_of_missing(run.rollouts)
        # If a callback has just ended the run, the remaining suites are due too.
        if run.ended_by is not None and boundary.errors.first is None:
            self.validate_if_due(boundary)
        self.rollout_log.write(run, self.data, self.algo)
        publish(trainer, run.last_row)
        boundary.add_hook_values()
        self.rollout_log.send(run, self.data, trainer)
        boundary.close()
        self.save_and_stop(trainer)
        self.idle_meter.restart()

    def validate_if_due(self, boundary: Boundary) -> None:
        """Collects what was generated in the background, then adds due validations to the row."""
        run = self.run
        with boundary.errors.catch():
            self.stop_generation_if_ending()
            self.stream.collect()
            run.row.setdefault("time/idle_share", self.idle_meter.share())
            has_ended = run.ended_by is not None or is_at_max_steps(boundary.trainer)
            if suites := self.validator.due_suites(has_ended, self.costs.untrained_pilots):
                if not boundary.has_validation:
                    boundary.start_validation()
                run.row |= self.validator.validate(suites)


def ignore_progress(n: int) -> None:
    """Shows no progress."""


def prepare_updates(
    rollouts: Rollouts,
    algo: PolicyAlgorithm,
    on_progress: Callable[[int], None] = ignore_progress,
    sampler: Sampler | None = None,
    repeat: Repeat = run_once,
    score_groups: ScoreGroups | None = None,
) -> list[Update]:
    """Returns the updates of a rollout step, each with this rank's microbatches.

    The sampler may exclude responses from training and weight the others. `repeat` runs the scoring
    passes, and may retry them if memory runs out. `score_groups` is given if the reward compares
    the responses of a group.
    """
    sampler = restore_step(rollouts, algo) or sampler or Sampler()
    passes = algo.logprob_passes
    if not algo.extends_rollouts:
        detach_scores(rollouts, passes.read_scores)

    # Collect this step's responses, except those that `filter_rollouts` leaves out. Stored
    # responses from earlier steps are appended.
    batch, indices, rewards = collect_responses(rollouts, algo, sampler, score_groups)
    begin_step(algo, batch)

    # Select the responses to train on, and apply the sampler's weights.
    groups = training_groups(algo, batch)
    if (weights := checked_weights(sampler, batch)) is not None:
        batch.weights = weights if batch.weights is None else batch.weights * weights
    rollouts.training_record = training_record(rollouts, batch, algo, sampler)

    # Compute the advantages, and per-token scores such as old log-probs.
    credit = scores_and_advantages(algo, batch, groups, on_progress, repeat)
    warn_of_single_responses(algo, batch, credit)

    # Split the responses into microbatches, leaving out those whose loss has no gradient.
    batch.needs_forward = torch.zeros(len(batch), dtype=torch.bool)
    batch.needs_forward[sorted(passes.with_gradient(groups, credit))] = True
    rank = placement_of(algo).global_rank
    world_size = placement_of(algo).world_size
    # `make` may run again later, so it gets a shallow copy of the batch. The copy keeps the rewards
    # that a hook edited, even after `restore_rewards` resets the original for the logs.
    trained = dataclasses.replace(batch)
    make = partial(make_updates, algo, trained, groups, credit, rank=rank, world_size=world_size)
    updates = make()
    for update in updates:
        update.repack = partial(microbatches_of, make, update.index)

    # Record the results and the costs for the logs.
    advantages = response_advantages(batch, credit if algo.uses_advantages else None)
    restore_rewards(rollouts, batch, indices, rewards)
    record_results(rollouts, batch, indices, advantages)
    record_costs(rollouts, batch, indices, groups, updates, algo)
    return updates


def collect_responses(
    rollouts: Rollouts, algo: PolicyAlgorithm, sampler: Sampler, score_groups: ScoreGroups | None
) -> tuple[Rollouts, list[int], Tensor]:
    """Returns the responses to compute advantages from, their indices, and the raw rewards.

    The responses are those of `filter_rollouts`, followed by the algorithm's stored responses. The
    indices are those of `filter_rollouts`, and so cover only the new responses. The rewards are a
    copy of `rollouts.rewards`, since hooks may change those in place.
    """
    batch, indices = filter_rollouts(rollouts, algo, sampler)
    rewards = rollouts.rewards.clone()
    stored = None
    if len(batch):
        stored = checked_stored_responses(algo, algo.stored_responses(batch), batch)
    # If the reward compares the responses of a group, adding stored responses changes that group's
    # rewards. So the groups are scored again.
    if stored and score_groups:
        rescore_groups(rollouts, stored, score_groups)
        batch, indices = filter_rollouts(rollouts, algo, sampler)
        rewards = rollouts.rewards.clone()
    return add_stored_responses(algo, batch, stored), indices, rewards


def filter_rollouts(
    rollouts: Rollouts, algo: PolicyAlgorithm, sampler: Sampler
) -> tuple[Rollouts, list[int]]:
    """Returns the responses that advantages are computed from, and their indices."""
    rollouts.drop_truncated |= algo.overlong_filter
    if rollouts.baseline_mask is not None:
        # `RolloutDataModule.rollouts` has set the sampler's weights. They are computed again, since
        # they depend on the algorithm's selection.
        rollouts.weights = None
    return filter_by_sampler(rollouts, sampler, has_baseline=algo.uses_advantages)


def begin_step(algo: PolicyAlgorithm, rollouts: Rollouts) -> None:
    """Prepares the algorithm for a rollout step, before responses are selected."""
    algo.logprob_passes.begin_step(rollouts)
    if (rate := algo.traits.average_rate) is not None:
        # The first call uses an averaging rate of 1, which copies the policy into its moving
        # average. The two then start equal, no matter how the weights were loaded.
        has_begun = AVERAGE in algo.frozen.averages
        with algo.ledger.phase("teacher"):
            algo.reset_reference(rate if has_begun else 1.0, AVERAGE)


def training_groups(algo: PolicyAlgorithm, rollouts: Rollouts) -> list[list[int]]:
    """Returns groups of response indices to train on. Each group stays within one update.

    Sets `rollouts.selected`. With `rejected=zero`, responses that are not selected stay in the
    result, and later get an advantage of 0. Those that the sampler excludes are still left out.
    """
    with algo.logprob_passes.counting_extra():
        selection = algo.select(rollouts) if len(rollouts) else []
    hook_results.convert_assigned_fields(algo, rollouts)
    selection = hook_results.checked_selection(algo, selection, len(rollouts))
    groups = selected_groups(selection, excluded_responses(rollouts, algo.overlong_filter))
    hook_results.compare_selections(algo, groups)
    rollouts.selected = torch.zeros(len(rollouts), dtype=torch.bool)
    rollouts.selected[[i for group in groups for i in group]] = True
    return add_unselected(groups, rollouts) if algo.rejected == "zero" else groups


def scores_and_advantages(
    algo: PolicyAlgorithm,
    rollouts: Rollouts,
    groups: Sequence[Sequence[int]],
    on_progress: Callable[[int], None] = ignore_progress,
    repeat: Repeat = run_once,
) -> Credit:
    """Computes the per-token scores, such as old log-probs, and returns the advantages.

    If the advantages do not depend on scores, they are computed first. Responses with an advantage
    of 0 may then skip the scoring pass.
    """
    passes = algo.logprob_passes
    if passes.advantages_need_scores:
        repeat(SCORING, partial(compute_scores, algo, rollouts, groups, on_progress))
        return compute_advantages(algo, rollouts)
    credit = compute_advantages(algo, rollouts)
    to_score = passes.groups_to_score(rollouts, groups, credit)
    repeat(SCORING, partial(compute_scores, algo, rollouts, to_score, on_progress))
    return credit


def compute_advantages(algo: PolicyAlgorithm, rollouts: Rollouts) -> Credit:
    """Calls the hooks `shape_rewards` and `compute_advantages`, and returns the advantages.

    With `rejected=zero`, responses that were not selected get an advantage of 0.
    """
    if not len(rollouts):
        return Credit(torch.zeros(0))
    scores = DeclaredScores(rollouts.scores)
    if algo.logprob_passes.current_old_logprobs.from_engine:
        scores["old_logprobs"] = rollouts.engine_logprobs
    scored = dataclasses.replace(rollouts, scores=scores)
    assert rollouts.selected is not None, "set by training_groups"
    with algo.logprob_passes.counting_extra():
        rewards = hook_results.checked_rewards(algo, algo.shape_rewards(scored), len(scored))
        shaped = dataclasses.replace(scored, rewards=rewards)
        credit = hook_results.checked_credit(algo, algo.compute_advantages(shaped), shaped)
    hook_results.convert_assigned_fields(algo, shaped)
    rollouts.weights = shaped.weights
    hook_results.compare_advantages(algo, credit)
    if shaped.rewards is not rollouts.rewards or algo.extends_rollouts:
        rollouts.shaped_rewards = shaped.rewards
    if algo.rejected == "zero":
        pairs = zip(credit.advantages, rollouts.selected, strict=True)
        credit = credit._replace(advantages=[a if train else 0 * a for a, train in pairs])
    if algo.traits.compares_distributions:
        teachers = hook_results.teacher_indices(algo, scored)
        credit = credit._replace(targets={**credit.targets, "teacher_index": teachers})
    elif algo.teachers is not None and algo.uses_advantages:
        credit = algo.teachers.add_advantages(credit, scored)
    return credit


def compute_scores(
    algo: PolicyAlgorithm,
    rollouts: Rollouts,
    groups: Sequence[Sequence[int]],
    on_progress: Callable[[int], None] = ignore_progress,
) -> None:
    """Fills `rollouts.scores` with the per-token scores that the loss needs for these groups."""
    adds_scores = overrides(algo, "add_scores")
    algo.logprob_passes.score(rollouts, groups, on_progress, may_lack=adds_scores)
    if algo.teachers is not None:
        algo.teachers.score(algo, rollouts, groups)
    with algo.logprob_passes.counting_extra():
        algo.add_scores(rollouts)
    if adds_scores and len(rollouts):
        hook_results.convert_added_scores(algo, rollouts)
        hook_results.convert_assigned_fields(algo, rollouts)
    missing = {*algo.logprob_passes.read_scores} - {"old_logprobs", *rollouts.scores}
    if adds_scores and missing and len(rollouts):
        raise NoSuchScore(
            f"The algorithm declares the score {min(missing)}, but nothing computes it. Set"
            f" rollouts.scores[{min(missing)!r}] in add_scores, or remove the declaration."
        )


def make_updates(
    algo: PolicyAlgorithm,
    rollouts: Rollouts,
    groups: Sequence[Sequence[int]],
    credit: Credit,
    *,
    rank: int = 0,
    world_size: int = 1,
) -> list[Update]:
    """Splits a rollout step into updates, and builds this rank's microbatches for each."""
    hook_results.check_token_values(algo, rollouts, credit)
    steps = microbatching.assign_microbatches(
        groups,
        rollouts.lengths,
        [rollouts.num_tokens(i) for i in range(len(rollouts))],
        rollouts.weights,
        rollouts.needs_forward,
        rollouts.group_ids.tolist(),
        updates=algo.updates,
        passes=algo.passes,
        budget=algo.tokens_per_microbatch,
        padded=algo.logprob_passes.pads,
        cuts=algo.logprob_passes.training_cuts(rollouts, groups),
        rank=rank,
        world_size=world_size,
        aggregation=algo.aggregation,
        max_length=algo.max_response_tokens,
        seed=algo.seed,
        rollout_step=rollouts.rollout_step,
    )
    updates = []
    for index, assignments in enumerate(steps):
        scored = algo.logprob_passes.with_update_scores(rollouts, index)
        batches = [
            microbatching.microbatch(scored, assignment, credit, algo.pad_token_id)
            for assignment in assignments
        ]
        updates.append(Update(batches, index, last=index == len(steps) - 1))
    return updates


def microbatches_of(make: Callable[[], list[Update]], index: int) -> list[RolloutBatch]:
    return make()[index].microbatches
