"""The rollout stream, which produces the scored responses of one rollout step after another.

    ensure_budgets     the sampler decides how many responses each prompt gets, after any pilots
    next               syncs the weights, generates and scores, and shows the sampler the results
    commit_step        training on the step has begun; until then, `abandon_step` can undo it

A step comes from the queue, from partial rollouts, or from the files of another run. All ranks must
make the same calls.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError
from rlzoo.logs.limits import NO_LIMITS, Limits, pilot_reuse
from rlzoo.rollouts.ages import age_columns
from rlzoo.rollouts.generate import RolloutGenerator, add_further_rounds
from rlzoo.rollouts.learner import Horizon, Learner, StreamLog
from rlzoo.rollouts.partial import PartialRollouts
from rlzoo.rollouts.pilot_buffer import PilotBuffer
from rlzoo.rollouts.queue import QueuedStep, RolloutQueue, StepState
from rlzoo.rollouts.step_start import StepStart
from rlzoo.samplers.base import Observation, RunUsage, budget_table
from rlzoo.samplers.hook_results import checked_budgets, checked_metrics
from rlzoo.types import Prompt, Rollouts
from rlzoo.utils.ranks import raise_errors_of_others

if TYPE_CHECKING:
    from rlzoo.rollouts.data import RolloutData


class RolloutStream:
    """Generates rollout steps, and owns all responses that have not been trained on yet.

    Args:
        data: supplies the prompts, the position in them and the sampler.
        generator: generates and scores responses.
        learner: supplies the policy's weights and gradient norms.
        log: receives metrics, budgets and pilots.
        prefetches: whether the next step is generated while the current one trains.
        max_staleness: how many steps beyond the next one are generated at the same time.
        limits: the limits that end the run. The sampler reads them, and no step starts beyond them.

    Attributes:
        queue: the steps whose prompts have been chosen.
        partial: the groups of partial rollouts that are still being generated.
        pilots: the pilot rollouts that will train in a later step.
        step_start: the snapshot that undoes the current step; None once the step is committed.
    """

    def __init__(
        self,
        data: RolloutData,
        generator: RolloutGenerator,
        learner: Learner,
        log: StreamLog,
        prefetches: bool = False,
        max_staleness: int = 0,
        limits: Limits = NO_LIMITS,
    ) -> None:
        self.data = data
        self.generator = generator
        self.ledger = generator.ledger
        self.learner = learner
        self.log = log
        self.prefetches = prefetches
        self.limits = limits
        self.queue = RolloutQueue(generator, max_staleness)
        self.partial = PartialRollouts()
        self.pilots = PilotBuffer()
        self.step_start: StepStart | None = None

    def next(self, horizon: Horizon) -> Rollouts:
        """Returns the scored responses of the next rollout step.

        Later steps may already be generating in the background.

        Raises:
            UserError: too many responses could not be scored.
        """
        data = self.data
        self.ensure_budgets()
        with self.log.recording():
            if data.replay_files:
                rollouts = self.from_files()
            elif not self.queue.steps and (data.partial_rollout_tokens or self.partial.has_groups):
                # Unfinished work from a checkpoint trains first, even if the settings have changed.
                rollouts = self.from_partial_rollouts()
            else:
                rollouts = self.from_queue(horizon)
            self.check_rewards(rollouts)
            # The hook that extends the step may return only new responses.
            rollouts = self.with_truncation(self.learner.extend(self.with_truncation(rollouts)))
        if not self.generates_during_updates:
            self.learner.sleep_engine()
        # Advance the position before the first update, so that a checkpoint saved after that update
        # resumes exactly.
        data.step_drawn()
        return rollouts

    def with_truncation(self, rollouts: Rollouts) -> Rollouts:
        """Records the run's top-k and top-p in the rollouts, wherever these come from."""
        rollouts.top_k = self.data.params.top_k
        rollouts.top_p = self.data.params.top_p
        return rollouts

    def check_rewards(self, rollouts: Rollouts) -> None:
        problem = None if rollouts.replayed else self.generator.reward.reason_to_stop(rollouts)
        if problem:
            raise UserError(f"{problem} {self.log.write_untrained(rollouts)}")

    def sync_weights(self) -> None:
        """Pauses background generation, and gives the engine the policy's current weights."""
        self.queue.pause()
        self.learner.send_weights()

    @property
    def generates_during_updates(self) -> bool:
        is_asynchronous = self.queue.max_staleness > 0
        return self.prefetches or (
            is_asynchronous and capabilities(self.generator.engine).runs_in_own_process
        )

    # --- the sampler ------------------------------------------------------------------------

    def ensure_budgets(self) -> None:
        """Begins a rollout step, and asks the sampler for budgets if the step has none.

        A prompt's budget is its number of responses. One allocation of budgets may cover several
        steps. Further calls in the same step do nothing.
        """
        data = self.data
        if self.step_start is None:
            data.check_fixed_settings()
            self.step_start = StepStart(self)
            self.learner.begin_step(data.rollout_step)
        if not data.has_budgets and not data.steps_ahead:
            with self.log.recording():
                self.allocate()

    def allocate(self) -> None:
        """Lets the sampler set the budgets, after generating the pilot rollouts that it needs."""
        data = self.data
        sampler = data.sampler
        self.update_usage()
        prompts = data.allocation_prompts()
        pilots = self.generate_pilots(prompts) if sampler.pilots else None
        with self.ledger.phase("planning"):
            prompt_ids = [prompt.id for prompt in prompts]
            budgets = checked_budgets(sampler, prompts, data.responses_per_allocation)
            data.set_budgets(dict(zip(prompt_ids, budgets, strict=True)))
        # A `per_step` sampler may give a prompt more responses later in the step, so its budgets
        # are logged after the step instead.
        if not sampler.per_step:
            table = budget_table(sampler, prompts, budgets, data.upcoming_step)
            self.log.write_budgets(data.allocation_index, table)
        if pilots is not None:
            self.keep_pilots(pilots)
        raise_errors_of_others()

    def generate_pilots(self, prompts: list[Prompt]) -> Rollouts:
        """Generates the pilot rollouts, which show the sampler how hard the prompts are."""
        sampler = self.data.sampler
        self.sync_weights()
        budgets = [sampler.pilots] * len(prompts)
        pilots = self.generator.generate(prompts, budgets, "pilot", self.data.rollout_step)
        # The gradient norms need the engine's GPU memory.
        self.learner.sleep_engine()
        norms = self.learner.gradient_norms(pilots, sampler) if sampler.needs == "norms" else None
        self.update_usage()
        sampler.observe(Observation.from_rollouts(pilots, norms, pilots=True))
        correct = pilots.correct[pilots.judged] if pilots.judged.any() else pilots.correct
        self.log.add_metrics({"pilot/accept_rate": float(correct.double().mean())})
        self.report_graded(pilots)
        return pilots

    def keep_pilots(self, pilots: Rollouts) -> None:
        """Logs the pilot rollouts, and keeps those that will train."""
        data = self.data
        if reuse := pilot_reuse(data.sampler, data):
            budgets = data.upcoming_budgets() if reuse == "first_step" else data.budgets
            pilots.selected = self.pilots.fill(pilots, budgets or {})
        self.log.write_pilots(pilots)

    def observe(self, rollouts: Rollouts) -> None:
        """Passes the results of a generation round to the sampler."""
        sampler = self.data.sampler
        self.report_graded(rollouts)
        norms = None
        if sampler.needs == "norms" and not sampler.pilots:
            if not self.generates_during_updates:
                self.learner.sleep_engine()
            norms = self.learner.gradient_norms(rollouts, sampler)
            if sampler.max_rounds > 1 and not self.generates_during_updates:
                # Wake the engine, since another round may follow.
                self.sync_weights()
        self.update_usage()
        observation = Observation.from_rollouts(rollouts, norms)
        self.log.add_metrics(checked_metrics(sampler, observation))
        sampler.observe(observation)
        raise_errors_of_others()

    def update_usage(self) -> None:
        """Tells the sampler how many responses the run has used, and the nearest limit on them."""
        ledger = self.ledger
        limits = self.limits
        limit = limits.max_responses
        if limits.max_own_responses is not None:
            # This limit leaves out the responses of `extend_rollouts`, so they raise it here.
            raised = limits.max_own_responses + ledger.responses - ledger.own_responses
            limit = raised if limit is None else min(limit, raised)
        self.data.sampler.run_usage = RunUsage(ledger.responses + self.queue.num_responses, limit)

    def report_graded(self, rollouts: Rollouts) -> None:
        if on_graded := self.generator.on_graded:
            on_graded(rollouts)

    # --- the three sources of a step --------------------------------------------------------

    def from_queue(self, horizon: Horizon) -> Rollouts:
        """Waits for the oldest queued step, and adds its pilots and any further rounds."""
        data = self.data
        generator = self.generator
        self.fill_queue(1 + data.max_staleness, horizon, is_first_due=True)
        prompts, rollouts = self.queue.take_oldest()
        if rollouts.lag and not self.learner.accepts_lag:
            raise UserError(
                f"The checkpoint contains a rollout step that was generated {rollouts.lag} updates"
                " ago (pipeline=one_step). With algo.tis_cap=null, it would be treated as"
                " on-policy. Set algo.tis_cap=2.0."
            )
        if self.prefetches or rollouts.lag:
            self.log.add_metrics({"lag/updates": rollouts.lag})
        counts = self.pilots.counts(data)
        pilots = (self.pilots.pieces(data), sum(counts[prompt.id] for prompt in prompts))
        rollouts = add_further_rounds(generator, data, prompts, rollouts, self.observe, *pilots)
        rollouts = self.pilots.add_to(rollouts, prompts, data, generator)
        were_all_empty = data.num_empty_steps == data.rollout_step
        rollouts.follows_empty_steps = data.rollout_step > 0 and were_all_empty
        data.count_empty_steps(len(rollouts))
        if data.max_staleness:
            self.log.add_metrics(age_columns(rollouts, "staleness"))
        # The engine is free now, so it starts on the next step while this one trains.
        if self.prefetches:
            self.fill_queue(1, horizon)
        return rollouts

    def from_partial_rollouts(self) -> Rollouts:
        """Continues the partial rollouts, and returns the groups that finish in this step."""
        self.sync_weights()
        # Partial rollouts never train on pilots, so drop any that a checkpoint has restored.
        self.pilots.clear()
        rollouts = self.partial.generate(self.generator, self.data, self.observe)
        self.log.add_metrics(self.partial.metrics(rollouts, self.data.params))
        return rollouts

    def from_files(self) -> Rollouts:
        """Returns the responses that another run recorded for this step (`replay=`)."""
        self.data.next_prompts()
        rollouts = self.data.replayed()
        self.ledger.record_responses("replay", rollouts.lengths.tolist())
        return rollouts

    # --- the queue --------------------------------------------------------------------------

    def fill_queue(self, size: int, horizon: Horizon, is_first_due: bool = False) -> None:
        """Queues and starts rollout steps with the current weights, until `size` are queued.

        It starts fewer if the run will end before training on them, or if their budgets cannot be
        set yet.

        Args:
            is_first_due: whether training is waiting for the first step in the queue.
        """
        data = self.data
        queue = self.queue
        while len(queue.steps) < size:
            if data.steps_ahead and not self.may_generate_ahead(horizon):
                break
            if not data.has_budgets:
                self.allocate()
            queue.steps.append(self.take_prompts())
        if not all(step.is_complete for step in queue.steps[:size]):
            self.sync_weights()
        for step in queue.steps[:size]:
            if step.state is StepState.WAITING:
                queue.start(step, is_first_due and step is queue.steps[0], self.pilots.counts(data))

    def take_prompts(self) -> QueuedStep:
        """Takes the next step's prompts from the data, and returns them as a queue entry.

        Pilots that will train are subtracted from each prompt's budget.
        """
        data = self.data
        rollout_step = data.upcoming_step
        prompts, budgets = data.next_prompts()
        spares = data.spare_prompts(prompts)
        prompts = prompts + spares
        budgets = budgets + [data.responses_per_prompt] * len(spares)
        pilots = self.pilots.counts(data)
        missing = [n - pilots[prompt.id] for prompt, n in zip(prompts, budgets, strict=True)]
        data.step_queued()
        return QueuedStep(rollout_step, prompts, missing)

    def may_generate_ahead(self, horizon: Horizon) -> bool:
        """Returns whether the next step may start generating before earlier steps have trained.

        A step that needs new budgets must wait in two cases: the sampler generates pilots, or the
        run has `pipeline=one_step`, where the sampler sees all earlier results first.
        """
        data = self.data
        can_allocate = data.max_staleness > 0 and not data.sampler.pilots
        if data.replay_files or not (data.has_budgets or can_allocate):
            return False
        if horizon.last_step is not None and data.upcoming_step >= horizon.last_step:
            return False
        return self.is_within_limits(horizon)

    def is_within_limits(self, horizon: Horizon) -> bool:
        """Returns whether the run will still be below its limits after all queued steps.

        It assumes that every response has the maximum length. Time limits and signals cannot be
        predicted, and are ignored.
        """
        ledger = self.ledger
        limits = self.limits
        responses = self.queue.num_responses
        longest = max(self.data.params.max_response_tokens, self.generator.mean_length())
        updates = self.data.steps_ahead * horizon.updates_per_step
        expected = (
            (limits.max_responses, ledger.responses + responses),
            (limits.max_own_responses, ledger.own_responses + responses),
            (limits.max_tokens, ledger.tokens + responses * longest),
            (limits.max_updates, ledger.updates + updates),
        )
        return all(limit is None or spent < limit for limit, spent in expected)

    # --- background generation --------------------------------------------------------------

    @property
    def has_running_episodes(self) -> bool:
        return self.generator.environment is not None and bool(self.queue.workers)

    def collect(self) -> None:
        """Collects the groups that have finished in the background during the updates."""
        self.queue.collect()

    def finish_queued_steps(self, gives_up: Callable[[], bool]) -> None:
        """Generates until all queued steps are complete, or until `gives_up` returns True."""
        self.sync_weights()
        self.queue.wait(self.queue.steps, gives_up)

    def stop(self) -> None:
        """Stops background generation on all ranks together, and keeps the finished groups."""
        self.queue.stop()

    def close(self) -> None:
        """Stops this rank's background generation, without waiting for the other ranks."""
        self.queue.close()

    def drop_queued_responses(self) -> None:
        """Discards the responses of all queued steps, so that they are generated again."""
        self.queue.close()
        for step in self.queue.steps:
            step.drop_groups()

    # --- errors and checkpoints -------------------------------------------------------------

    @property
    def has_open_step(self) -> bool:
        """Whether a step has begun and has not been committed."""
        return self.step_start is not None

    def commit_step(self) -> None:
        """Records that training on the step has begun, so it can no longer be undone."""
        self.step_start = None

    def abandon_step(self) -> None:
        """Undoes a step that has failed before it was committed; see `rewound_data_state`."""
        if self.step_start is not None:
            self.step_start.restore(self)

    @property
    def rewound_data_state(self) -> dict[str, Any] | None:
        """The data module's state from before an abandoned step; None if there is no such step.

        A checkpoint must store it in place of the data module's current state.
        """
        start = self.step_start
        return start.data_state if start is not None and start.is_restored else None

    def take_over(self, earlier: RolloutStream | None) -> None:
        """Continues with the work that an earlier stream has left, and repeats its failed step.

        It does so only if that stream has the same data and ledger, as in a second `fit`.
        """
        if earlier is None or earlier.data is not self.data or earlier.ledger is not self.ledger:
            return
        self.partial = earlier.partial
        self.pilots = earlier.pilots
        self.queue.resume(earlier.queue.steps)
        if (state := earlier.rewound_data_state) is not None:
            self.data.load_state_dict(state)

    def skip_lost_steps(self) -> None:
        """Skips the prompts of steps that were started ahead of time but are no longer queued."""
        while self.data.steps_ahead > len(self.queue.steps):
            self.data.step_drawn()

    def state_dict(self) -> dict[str, Any]:
        return {
            "queue": self.queue.state_dict(),
            "partial": self.partial.state_dict(),
            "pilots": self.pilots.state_dict(),
            **self.generator.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a `state_dict`. The data module's position must be restored first."""
        self.generator.load_state_dict(state)
        if self.data.differs_from_checkpoint:
            # The saved responses belong to prompts that the run no longer has.
            self.partial.load_state_dict(None)
            self.pilots.clear()
            return
        self.partial.load_state_dict(state["partial"])
        self.pilots.load_state_dict(state["pilots"])
        self.queue.load_state_dict(state["queue"], self.data)
