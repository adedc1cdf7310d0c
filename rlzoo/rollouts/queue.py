"""The rollout steps whose prompts are drawn, and that have not trained yet.

    setting              steps in the queue                        worker of a step
    (default)            the next one                              generates when it is due
    pipeline=one_step    one more, which ends before each sync     generates in a thread
    max_staleness=K      K more, which go on across syncs          shares the engine with them

Workers never communicate. The ranks exchange what theirs have finished in `exchange`, on the main
thread, so that every rank holds all finished groups, which is what a checkpoint keeps.

A step has the same `StepState` on all ranks, and only a complete one trains. A stop makes a running
step wait again: it keeps the groups that had their rewards before the stop, and no others.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property
from typing import Any

import torch

from rlzoo.data.lazy import find_prompts
from rlzoo.errors import is_out_of_memory
from rlzoo.logs.ledger import Ledger
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.failures import failure_column
from rlzoo.rewards.streaming import increments
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rollouts.ages import at_version
from rlzoo.rollouts.datamodule import RolloutDataModule
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.saved import copy_rollouts, restore_rollouts, rollouts_state
from rlzoo.rollouts.shared_engine import SharedEngine
from rlzoo.rollouts.workers import GroupWorker, Report, StepWorker, Worker
from rlzoo.types import Prompt, Rollouts, join_rollouts
from rlzoo.utils.ranks import Barrier, all_gather, raise_errors_of_others

AHEAD = "ahead"  # stream of the costs of a step that started early, until it trains


class StepState(Enum):
    WAITING = auto()  # it lacks groups, and has no worker
    RUNNING = auto()  # a worker on each rank generates the missing groups
    COMPLETE = auto()  # all groups are scored, checked and counted


@dataclass(eq=False)
class QueuedStep:
    """A rollout step with the groups that it has so far. Only its worker differs between ranks."""

    rollout_step: int
    prompts: list[Prompt]  # P
    budgets: list[int]  # [P] responses to generate, which may be 0
    finished: list[Rollouts] = field(default_factory=list)  # whole groups; one item once complete
    unparsed_references: list[str] = field(default_factory=list)  # of these
    state: StepState = StepState.WAITING
    stream: str = AHEAD  # under which the ledger has its responses
    counted: tuple[int, int] = (0, 0)  # responses and tokens in the ledger, until it is complete
    kept_tokens: int = 0  # of the groups that were finished before its worker started
    worker: Worker | None = None  # while it is running

    @property
    def is_complete(self) -> bool:
        return self.state is StepState.COMPLETE

    def reopen(self) -> None:
        """Makes the step wait for a new worker."""
        if self.is_complete:
            self.counted = (sum(map(len, self.finished)), self.finished_tokens)
        self.state = StepState.WAITING
        self.worker = None

    def copy(self) -> "QueuedStep":
        """The step as a stop would leave it now."""
        finished = [*map(copy_rollouts, self.finished)]
        step = replace(self, finished=finished, unparsed_references=[*self.unparsed_references])
        if step.state is StepState.RUNNING:
            step.reopen()
        return step

    @property
    def finished_tokens(self) -> int:
        return sum(int(part.lengths.sum()) for part in self.finished)

    def missing_budgets(self) -> list[int]:
        """[P] the budgets, with 0 for the groups that are finished."""
        done = {part.prompts[i].id for part in self.finished for i in part.group_ids.tolist()}
        pairs = zip(self.prompts, self.budgets, strict=True)
        return [0 if prompt.id in done else budget for prompt, budget in pairs]

    def merged(self) -> Rollouts:
        """The finished groups in the order of the prompts, whichever ended first."""
        first, *others = self.finished
        if not others and first.token_ages is None:
            return first
        version = max(part.policy_version for part in self.finished)
        parts = [at_version(part, version) for part in self.finished]
        ids = [part.prompts[i].id for part in parts for i in part.group_ids.tolist()]
        present = set(ids)
        prompts = [prompt for prompt in self.prompts if prompt.id in present]
        position = {prompt.id: i for i, prompt in enumerate(prompts)}
        group_ids = torch.tensor([position[prompt_id] for prompt_id in ids], dtype=torch.long)
        order = group_ids.argsort(stable=True).tolist()
        return join_rollouts(parts, prompts, group_ids).at(order)

    def drop_groups(self) -> None:
        """Lets all groups start again."""
        self.reopen()
        self.finished = []
        self.unparsed_references = []

    def drop_failed_groups(self, reward: WeightedReward) -> None:
        """Lets the groups start again in which an environment or a reward has failed. Else the
        outage that has ended a run would end its resume too."""
        if not self.finished:
            return
        rollouts = self.merged()
        if rollouts.token_ages is None:  # such a step resumes exactly, unless it cannot train
            if reward.reason_to_stop(rollouts):
                self.drop_groups()
            return
        has_failed = rollouts.verdicts == Verdict.UNVERIFIABLE
        for column in rollouts.parts.keys() & map(failure_column, rollouts.failed):
            has_failed |= rollouts.parts[column] == 1
        if not has_failed.any():
            return
        self.reopen()
        is_kept = ~torch.isin(rollouts.group_ids, rollouts.group_ids[has_failed])
        self.finished = [rollouts.at(is_kept.nonzero()[:, 0].tolist()).without_totals()]
        self.unparsed_references = []

    def state_dict(self) -> dict[str, Any]:
        return {
            "rollout_step": self.rollout_step,
            "prompt_ids": [prompt.id for prompt in self.prompts],
            "budgets": [*self.budgets],
            "finished": rollouts_state(self.merged()) if self.finished else None,
            "unparsed_references": [*self.unparsed_references],
            "is_complete": self.is_complete,
            "counted": [*self.counted],
        }


def restore_step(state: dict[str, Any], data: RolloutDataModule) -> QueuedStep:
    """The inverse of `QueuedStep.state_dict`."""
    if state["prompt_ids"] is None:  # released versions have saved the position alone
        prompts = data.allocation_prompts()[: data.next_prompt]
        data.step_queued()
    else:
        by_id = find_prompts(data.train_prompts, state["prompt_ids"])
        prompts = [by_id[prompt_id] for prompt_id in state["prompt_ids"]]
    finished = [] if state["finished"] is None else [restore_rollouts(state["finished"], prompts)]
    responses, tokens = state["counted"]
    return QueuedStep(
        state["rollout_step"],
        prompts,
        [*state["budgets"]],
        finished,
        [*state["unparsed_references"]],
        StepState.COMPLETE if state["is_complete"] else StepState.WAITING,
        counted=(responses, tokens),
    )


class RolloutQueue:
    """Generates the steps that are added, and hands them out in their order.

    Args:
        max_staleness: steps after the next one that share the engine with it.

    Attributes:
        steps: the oldest first.
    """

    def __init__(self, generator: RolloutGenerator, max_staleness: int = 0) -> None:
        self.generator = generator
        self.max_staleness = max_staleness
        self.steps: list[QueuedStep] = []

    @property
    def ledger(self) -> Ledger:
        return self.generator.ledger

    @cached_property
    def shared(self) -> SharedEngine:
        generator = self.generator
        has_episodes = generator.environment is not None
        return SharedEngine(
            generator.engine, generator.params, self.ledger.engine_clock, has_episodes
        )

    @property
    def workers(self) -> list[Worker]:
        return [step.worker for step in self.steps if step.worker is not None]

    # --- generating -------------------------------------------------------------------------

    def start(self, step: QueuedStep, is_due: bool, with_pilots: Collection[str] = ()) -> None:
        """Starts the groups of a step that are not finished, with the engine's present weights.

        Args:
            is_due: whether the run waits for this step.
            with_pilots: see `GroupWorker`.
        """
        generator = self.generator
        is_shared = self.max_staleness > 0
        self._discard_unfinished(step)
        budgets = step.missing_budgets()
        request = generator.request(
            step.prompts, budgets, "train", step.rollout_step, whole_groups=is_shared
        )
        step.stream = "train" if is_due and not is_shared else AHEAD
        request = request._replace(stream=step.stream)
        if is_shared:
            self.shared.oldest_step = min(queued.rollout_step for queued in [step, *self.steps])
            step.worker = GroupWorker(generator, request, self.shared, with_pilots)
        else:
            step.worker = StepWorker(generator, request, in_thread=not is_due)
        step.state = StepState.RUNNING

    def _discard_unfinished(self, step: QueuedStep) -> None:
        """Counts what an earlier worker has generated for the groups that it did not finish."""
        _, tokens = step.counted
        step.kept_tokens = step.finished_tokens
        self.count_discarded(tokens - step.kept_tokens)
        self._recount(step, sum(map(len, step.finished)), step.kept_tokens)

    def wait(
        self, steps: Sequence[QueuedStep], gives_up: Callable[[], bool] = lambda: False
    ) -> None:
        """Returns when some steps are complete; collective. The other steps go on meanwhile.

        Args:
            gives_up: whether to stop waiting for steps that share the engine.
        """
        workers = [step.worker for step in steps if step.worker is not None]
        with self.generator.sharing_errors():
            if self.max_staleness:
                self._serve([x for x in workers if isinstance(x, GroupWorker)], gives_up)
            elif any(worker.request.stream == AHEAD for worker in workers):
                with self.ledger.phase(f"waiting/{AHEAD}"):
                    raise_errors(workers)
        self.exchange()

    def _serve(self, workers: Sequence[GroupWorker], gives_up: Callable[[], bool]) -> None:
        """Lets the engine generate until these workers have ended, on all ranks."""
        total = sum(len(request.seeds) for x in workers for request in x.request.requests)
        bar = self.generator.bars.phase("sampling", total, "responses")
        with self.ledger.phase("sampling/train"), bar as advance:
            show = increments(advance)
            barrier = Barrier()

            def have_ended() -> bool:
                show(sum(worker.num_ended for worker in workers))
                ended = [worker for worker in workers if worker.future.done()]
                if any(worker.future.exception() for worker in ended):
                    return True
                return (len(ended) == len(workers) or gives_up()) and barrier.is_passed()

            try:
                self.shared.serve(have_ended)
                raise_errors([worker for worker in workers if worker.future.done()])
            except Exception as error:
                if not is_out_of_memory(error):  # which ends all ranks, wherever they wait
                    barrier.wait()  # the others get the error in the exchange after it
                raise
            barrier.wait()

    # --- between the ranks ------------------------------------------------------------------

    def exchange(self) -> None:
        """Gives all ranks the groups that have finished, and counts their cost; collective."""
        steps = [step for step in self.steps if step.state is StepState.RUNNING]
        if not steps:
            raise_errors_of_others()
            return
        with self.ledger.phase(f"gathering/{steps[0].stream}"):
            by_rank = all_gather([worker.report() for worker in self.workers])
        for step, step_reports in zip(steps, zip(*by_rank, strict=True), strict=True):
            self._receive(step, step_reports)

    def _receive(self, step: QueuedStep, reports: Sequence[Report]) -> None:
        """Adds what the workers of all ranks have reported for a step."""
        assert step.worker is not None
        parts = [part for report in reports for part in report.parts]
        step.finished += step.worker.merge([rollouts for rollouts, _ in parts])
        step.unparsed_references += [i for _, ids in parts for i in ids]
        if rereads := sum(report.num_reread_tokens for report in reports):
            self.ledger.counts["reread_tokens"] += rereads
        tokens = step.kept_tokens + sum(report.num_tokens for report in reports)
        if not all(report.is_done for report in reports):
            self._recount(step, sum(map(len, step.finished)), tokens)
            return
        rollouts = step.merged()
        try:
            self.generator.record(rollouts, step.stream, step.unparsed_references)
        except Exception:  # a check refuses them, so a resume generates the step again
            self._recount(step, 0, tokens)
            step.finished = []
            step.unparsed_references = []
            self.close()  # the reports for later steps are lost
            raise
        step.finished = [rollouts]
        step.worker = None
        step.state = StepState.COMPLETE
        self._recount(step, 0, 0)
        self.count_discarded(tokens - step.finished_tokens)  # such as those after a stop string

    def _recount(self, step: QueuedStep, responses: int, tokens: int) -> None:
        """Replaces what the ledger has of a step that is not complete."""
        if step.counted != (responses, tokens):
            self.ledger.counts[f"responses/{AHEAD}"] += responses - step.counted[0]
            self.ledger.counts[f"tokens/{AHEAD}"] += tokens - step.counted[1]
            step.counted = (responses, tokens)

    def count_discarded(self, tokens: int) -> None:
        if tokens > 0:
            self.ledger.counts["tokens/discarded"] += tokens

    # --- for the training loop --------------------------------------------------------------

    def take_oldest(self) -> tuple[list[Prompt], Rollouts]:
        """Waits for the step that trains next, and returns its prompts and rollouts; collective."""
        step = self.steps[0]
        self.wait([step])
        if not step.is_complete:
            raise RuntimeError(f"Rollout step {step.rollout_step} lacks groups: start it first.")
        del self.steps[0]
        (rollouts,) = step.finished
        if step.stream == AHEAD:
            self.ledger.move_responses(AHEAD, "train", rollouts.lengths.tolist())
        if rollouts.token_ages is None and not self.max_staleness:
            rollouts = replace(rollouts, lag=self.ledger.updates - rollouts.policy_version)
        else:
            rollouts = at_version(rollouts, self.ledger.updates)
        return step.prompts, rollouts

    def collect(self) -> None:
        """Takes what is finished after an update. A step that has the engine to itself ends first;
        collective."""
        if self.max_staleness:
            self.exchange()
        else:
            self.wait(self.steps)

    def pause(self) -> None:
        """Frees the engines of all ranks for a weight sync or other responses; collective."""
        if self.max_staleness:
            self.shared.pause()
        self.collect()

    def stop(self) -> None:
        """Gives up the episodes that have not ended, since the run ends; collective. A step that
        has the engine to itself ends first, so that it resumes exactly."""
        if self.max_staleness:
            for worker in self.workers:
                worker.stop()
        self.pause()
        self.close()

    def close(self) -> None:
        """Stops all workers. The steps keep the groups that the ranks have exchanged."""
        for step in self.steps:
            if step.worker is not None:
                step.worker.stop()
                step.reopen()
        if self.max_staleness:
            self.shared.close()

    def resume(self, steps: list[QueuedStep]) -> None:
        """Takes over the steps of a run that has ended."""
        self.steps = steps
        for step in steps:
            step.drop_failed_groups(self.generator.reward)

    def state_dict(self) -> list[dict[str, Any]]:
        return [step.state_dict() for step in self.steps]

    def load_state_dict(self, state: list[dict[str, Any]], data: RolloutDataModule) -> None:
        """Restores the steps of a checkpoint, after the data's position."""
        self.resume([restore_step(step, data) for step in state])


def raise_errors(workers: Sequence[Worker]) -> None:
    """Waits for some workers, and raises the first error of one."""
    for worker in workers:
        worker.future.result()
