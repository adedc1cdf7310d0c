"""Workers generate and score this rank's responses, without contacting other ranks."""

import threading
from collections import deque
from collections.abc import Collection, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack
from dataclasses import replace
from queue import SimpleQueue
from typing import NamedTuple, Protocol

from rlzoo.data.environment import Conversation, Episodes
from rlzoo.engines.base import Response
from rlzoo.rewards.main_thread import wait_for_thread
from rlzoo.rewards.threads import in_background
from rlzoo.rollouts.generate import RankRollouts, RolloutGenerator, SamplingRequest, merge_ranks
from rlzoo.rollouts.groups import score_rank_groups
from rlzoo.rollouts.shared_engine import CLOSE_SECONDS, EngineClient, SharedEngine
from rlzoo.types import Rollouts
from rlzoo.utils.ranks import rank_status, world

# The interval at which the time limits of episodes are checked.
CHECK_SECONDS = 0.1


class Report(NamedTuple):
    """A worker's progress, which the main thread sends to the other ranks."""

    parts: list[RankRollouts]  # the rollouts finished since the last report
    is_done: bool
    # The number of tokens that the worker has generated so far, including those of unfinished
    # responses.
    num_tokens: int
    # The number of tokens that the engine had to prefill again because it was interrupted. Counted
    # since the last report.
    num_reread_tokens: int = 0


class Stopped(Exception):
    """Raised to end the thread of a worker that has been stopped."""


class Worker(Protocol):
    request: SamplingRequest

    @property
    def future(self) -> Future[object]:
        """A future that completes when the worker ends, and holds any error."""

    def report(self) -> Report: ...

    def merge(self, parts: Sequence[Rollouts]) -> list[Rollouts]:
        """Combines the rollouts of all ranks into whole groups, and attaches their prompts."""

    def stop(self) -> None:
        """Abandons the groups that have no reward yet. The worker never reports them."""


class StepWorker:
    """Generates a whole rollout step on an engine that no other step is using.

    It reports all responses at once.

    The engine's weights must not change meanwhile. Timing does not decide which weights sample a
    response, but with vLLM or agents it can change the batches, and so their rounding.

    Args:
        in_thread: True generates in a background thread; False generates at once, in the calling
            thread.
    """

    def __init__(
        self, generator: RolloutGenerator, request: SamplingRequest, in_thread: bool
    ) -> None:
        self.request = request
        self.future: Future[object] = Future()
        self.part: RankRollouts | None = None
        self.is_stopped = False

        def run() -> None:
            self.part = generator.sample(request, self._on_progress if in_thread else None)

        if in_thread:
            self.future = in_background(run, "rlzoo-ahead")
        else:
            with generator.sharing_errors():
                run()
            self.future.set_result(None)

    def _on_progress(self, count: int) -> None:
        if self.is_stopped:
            raise Stopped
        rank_status.record_progress()

    def report(self) -> Report:
        assert self.part is not None, "wait for the future"
        return Report([self.part], True, int(self.part[0].lengths.sum()))

    def merge(self, parts: Sequence[Rollouts]) -> list[Rollouts]:
        return [merge_ranks(self.request, parts)]

    def stop(self) -> None:
        """Tells the worker's thread to stop at its next response, and waits briefly for that."""
        self.is_stopped = True
        wait_for_thread(self.future, CLOSE_SECONDS)


class Ended(NamedTuple):
    """A finished response that has not been scored yet."""

    response: Response
    conversation: Conversation | None


class GroupWorker:
    """Generates a rollout step on a shared engine, and scores each group once it is complete.

    One thread passes requests and responses between the episodes and the engine. A second thread
    calls the reward, each time with all groups that have ended since its last call.

    Args:
        request: the responses to generate. Each of its slices must be a whole group.
        with_pilots: ids of the prompts that also have pilot responses. The rewards that compare
            responses skip these groups until the pilots have joined them.

    Attributes:
        num_ended: the number of finished responses so far, for a progress bar.
    """

    def __init__(
        self,
        generator: RolloutGenerator,
        request: SamplingRequest,
        shared: SharedEngine,
        with_pilots: Collection[str] = (),
    ) -> None:
        self.generator = generator
        self.request = request
        self.with_pilots = with_pilots
        self.num_ended = 0
        self.client = EngineClient(shared, request.rollout_step, request.version)
        # For each group that this rank generates, the index of its prompt in `request.prompts`.
        self.indices = [slice_.prompt for slice_ in request.slices[world()[0]]]
        self.groups: list[dict[int, Ended]] = [{} for _ in self.indices]
        # The indices of groups that are ready for scoring. None signals that no more will come.
        self.ended_groups: SimpleQueue[int | None] = SimpleQueue()
        self.parts: deque[RankRollouts] = deque()
        self.is_stopped = False
        # This lock ensures that no further rollouts are added to `self.parts` once `is_stopped` is
        # set.
        self.publishing = threading.Lock()
        self.num_reported_rereads = 0
        self.episodes: Episodes | None = None
        self.stack = ExitStack()
        generator.check_reward()
        # The episodes are started here, and not in the worker's thread, so that the episodes of
        # older rollout steps start first.
        if generator.environment is not None:
            prompts = [request.prompts[i] for i in self.indices]
            arguments = (prompts, request.requests, request.params, self._add)
            episodes = generator.environment.begin(*arguments, notify=self.client.news.set)
            self.episodes = self.stack.enter_context(episodes)
        self.future: Future[object] = in_background(self._run, "rlzoo-step")
        self.future.add_done_callback(lambda _: shared.notify())

    # These methods run in the main thread.

    def report(self) -> Report:
        client = self.client
        is_done = self.future.done() and self.future.exception() is None and not self.is_stopped
        parts = [self.parts.popleft() for _ in range(len(self.parts))]
        rereads = client.num_reread_tokens - self.num_reported_rereads
        self.num_reported_rereads += rereads
        return Report(parts, is_done, client.num_tokens, rereads)

    def merge(self, parts: Sequence[Rollouts]) -> list[Rollouts]:
        return [replace(part, prompts=self.request.prompts) for part in parts]

    def stop(self) -> None:
        if not self.future.done():
            self._stop_publishing()
            self.client.news.set()
            wait([self.future])

    def _stop_publishing(self) -> None:
        """Makes the worker discard any further scores.

        Call it before the environments are closed, since a running reward would score a closed one.
        """
        with self.publishing:
            self.is_stopped = True

    # These methods run in the thread that generates this rollout step.

    def _run(self) -> None:
        scoring = in_background(self._score_all, "rlzoo-step-reward")
        scoring.add_done_callback(lambda _: self.client.news.set())
        try:
            with self.stack:
                try:
                    self._pass_messages(scoring)
                except BaseException:
                    self._stop_publishing()
                    raise
                scoring.result()
        except Stopped:
            pass
        finally:
            self.ended_groups.put(None)

    def _pass_messages(self, scoring: Future[None]) -> None:
        client = self.client
        episodes = self.episodes
        client.submit(self.request.requests if episodes is None else episodes.requests)
        add = self._add if episodes is None else episodes.add
        while not scoring.done():
            if self.is_stopped:
                raise Stopped
            for request, index, response in client.responses():
                add(request, index, response)
            if episodes is not None:
                client.submit(episodes.take("no"))
            client.news.wait(CHECK_SECONDS)
            client.news.clear()

    def _add(
        self, group: int, index: int, response: Response, conversation: Conversation | None = None
    ) -> None:
        self.num_ended += 1
        self.groups[group][index] = Ended(response, conversation)
        if len(self.groups[group]) == len(self.request.requests[group].seeds):
            self.ended_groups.put(group)

    # These methods run in the reward thread.

    def _score_all(self) -> None:
        # Without any groups, the worker must still report an empty `Rollouts`.
        if not self.groups:
            self._publish(self._score([]))
        remaining = len(self.groups)
        while remaining:
            ended = [self.ended_groups.get()]
            ended += [self.ended_groups.get() for _ in range(self.ended_groups.qsize())]
            groups = sorted(group for group in ended if group is not None)
            if self.is_stopped or len(groups) < len(ended):
                return
            self._publish(self._score(groups))
            remaining -= len(groups)

    def _publish(self, part: RankRollouts) -> None:
        with self.publishing:
            if not self.is_stopped:
                self.parts.append(part)

    def _score(self, groups: Sequence[int]) -> RankRollouts:
        generator = self.generator
        request = self.request
        keys = [(group, k) for group in groups for k in range(len(self.groups[group]))]
        ended = [self.groups[group].pop(k) for group, k in keys]
        indices = [self.indices[group] for group, _ in keys]
        prompts = [request.prompts[i] for i in indices]
        with generator.scorer(prompts, request.params, request.version, request.stream) as scorer:
            for row, (response, conversation) in enumerate(ended):
                scorer.add(row, response.token_ids, response.truncated, conversation)
            scores = scorer.scores()
        responses = [each.response for each in ended]
        table = scorer.table
        step = request.rollout_step
        rollouts = generator.scored_rollouts(indices, responses, table, scores, step, seconds=0.0)
        # `token_ages` must be a list and not None, even if there are no responses.
        rollouts.token_ages = rollouts.token_ages or []
        if self.episodes is not None:
            self.episodes.record(rollouts, keys)
        unparsed_references = [*table.unparsed_references]
        if generator.reward.grouped:
            rollouts.prompts = request.prompts
            unparsed_references += score_rank_groups(generator.reward, rollouts, self.with_pilots)
            rollouts.num_unparsed_references = len(unparsed_references)
            # The prompts are left out of the data that is sent between ranks, since every rank
            # already has them.
            rollouts.prompts = []
        return rollouts, unparsed_references
