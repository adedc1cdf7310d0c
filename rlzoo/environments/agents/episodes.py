"""Runs an agent's episodes alongside the engine, and feeds their requests into its batch.

Agents run in threads, and report their requests and their end as events. Everything else happens in
the thread that asks for more requests. That is the engine's thread, or with `max_staleness` the
thread of the rollout step.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from queue import Empty, SimpleQueue
from typing import Literal, NamedTuple, Protocol, Self

from rlzoo.data.environment import Conversation, OnResponse
from rlzoo.engines.base import Request, Response
from rlzoo.environments.agents.chat_api import ApiError, ChatRequest
from rlzoo.environments.agents.endpoint import Endpoint, Received, invalid_key
from rlzoo.environments.agents.episode import AgentEpisode, LimitReached, Sampling, deliver
from rlzoo.environments.agents.outcomes import Ending, reports_refusal, write_outcome
from rlzoo.environments.record import EpisodeRecord, PolicyCall, write_records
from rlzoo.types import Prompt, Rollouts
from rlzoo.utils.ranks import rank_status

Key = tuple[int, int]  # identifies a response: (request index, response index)

# To keep its batches reproducible, an engine may wait until every agent has sent its next request.
# It stops waiting after this many seconds without activity, since an agent may hang or wait for
# another agent's lock.
PATIENCE_SECONDS = 2.0
# The time between two checks for episodes that have exceeded their time limit.
CHECK_SECONDS = 0.1

# Guards the state that is shared between rollout steps: the `max_episodes` limit, the HTTP endpoint
# and the event loop.
SHARED = threading.RLock()


class Runner(Protocol):
    """The interface for starting and stopping the user's agent program.

    See `rlzoo.environments.agents.Agent`.
    """

    name: str
    max_episodes: int
    num_replaced_loops: int
    open_episodes: list[AgentEpisodes]

    @property
    def endpoint(self) -> Endpoint: ...
    def launch(self, prompt: Prompt, api_key: str, is_training: bool) -> Future[Ending]: ...
    def blocking_key(self) -> object: ...
    def replace_loop(self) -> None: ...
    def wait_until_idle(self) -> None: ...
    def note_parameters(self, request: ChatRequest, episode: AgentEpisode) -> None: ...
    def note_prompt(self, token_ids: Sequence[int]) -> None: ...
    def note_result(self, value: object, record: EpisodeRecord) -> None: ...


class Event(NamedTuple):
    api_key: str
    content: Received | Ending
    time: float


@dataclass(eq=False)
class Running:
    """The state of an episode whose agent function has been started."""

    key: Key
    episode: AgentEpisode
    api_key: str = ""
    result: Future[Ending] | None = None
    ending: Ending | None = None
    loop_number: int = 0  # the value of `Runner.num_replaced_loops` when the episode started


class AgentEpisodes:
    """Runs the agent episodes of one `Engine.generate` call.

    This object is passed to `generate` as `follow_ups`. With `max_staleness`, it holds the episodes
    of one rollout step instead, whose thread calls `take` and `add`.

    Args:
        episodes: the episodes by (request index, response index), in order.
        priorities: the priority of each episode's calls, by the same keys.
        on_response: called for each episode as it ends.
        notify: called when an agent has sent a request or has ended; see `Environment.begin`. If it
            is given, entering the context does not wait for the first calls, and `requests` stays
            empty.

    Attributes:
        requests: the first calls of the agents, with which the engine starts.
    """

    def __init__(
        self,
        runner: Runner,
        episodes: dict[Key, AgentEpisode],
        priorities: dict[Key, int],
        on_response: OnResponse,
        notify: Callable[[], None] | None = None,
    ) -> None:
        self.runner = runner
        self.notify = notify
        self.priorities = priorities
        self.on_response = on_response
        self.records: dict[Key, EpisodeRecord] = {k: each.record for k, each in episodes.items()}
        self.queued = deque(Running(*item) for item in episodes.items())
        self.running: dict[str, Running] = {}  # keyed by each episode's API key
        # The episodes that the engine is waiting for. It waits until each has sent its next request
        # or ended.
        self.awaited: set[Running] = set()
        self.events: SimpleQueue[Event] = SimpleQueue()
        # The agents' requests that have not been passed to the engine yet.
        self.new: list[tuple[Running, Sampling]] = []
        # The agents' requests that the engine is generating, keyed by their (request index,
        # response index) in the engine.
        self.in_engine: dict[Key, tuple[Running, Sampling]] = {}
        # The policy's answers that no later request has extended yet. Each maps to its (request
        # index, response index) in the engine, so that a request that extends it can reuse the
        # engine's cache.
        self.continuable: dict[PolicyCall, Key] = {}
        self.num_requests = 0
        self.last_event = self.last_check = time.monotonic()
        # The time at which the event loop was last seen idle; see `_has_parallel_calls`.
        self.last_idle = 0.0
        self.requests: list[Request] = []

    def __enter__(self) -> Self:
        with SHARED:
            self.runner.open_episodes.append(self)
        try:
            if self.notify is None:
                self._wait("all")
                self.requests = self._hand_over(share_prompts=True)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        """Answers all open requests with an error, so that no agent is left waiting."""
        with SHARED:
            self.runner.open_episodes.remove(self)
        for running in self.running.values():
            self._disconnect(running)
            for completion in running.episode.in_order():
                for reply in completion.waiting:
                    deliver(reply, invalid_key().reply())
        for event in self._drain():
            if isinstance(event.content, Received):
                deliver(event.content.reply, invalid_key().reply())

    # The following methods exchange requests and responses with the engine, and report the results.

    @property
    def is_open(self) -> bool:
        return bool(self.running or self.queued)

    def take(self, wait_for: Literal["no", "any", "all"]) -> list[Request]:
        """Returns the agents' new requests for the engine to generate; see `FollowUps.take`."""
        self._wait(wait_for)
        return self._hand_over(share_prompts=self.notify is not None)

    def add(self, request: int, index: int, response: Response) -> None:
        """Passes a response to its agent. This is the engine's `on_response` callback."""
        running, sampling = self.in_engine.pop((request, index))
        call = running.episode.answer(sampling, response)
        # A response that ended at a stop string is not continued from the engine's cache, which may
        # hold tokens beyond that string.
        if call.response is response:
            self.continuable[call] = (request, index)
        self.last_event = time.monotonic()
        self._update(running)

    def responses(self) -> list[Response]:
        """Returns the tokens of each episode as one response. All episodes must have ended."""
        return [record.merged.response for record in self.records.values()]

    def record(self, rollouts: Rollouts, keys: Sequence[Key] | None = None) -> None:
        keys = [*self.records] if keys is None else keys
        write_records(rollouts, [self.records[key] for key in keys])

    def _hand_over(self, share_prompts: bool) -> list[Request]:
        """Converts the agents' new requests to engine requests, in a deterministic order.

        Args:
            share_prompts: whether adjacent calls that differ only in their seeds are merged into
                one request.
        """
        self.new.sort(key=lambda new: (new[0].key, new[1].request.seeds))
        requests = []
        groups = [[new] for new in self.new]
        if share_prompts:
            groups = [[*group] for _, group in groupby(self.new, key=without_seed)]
        for group in groups:
            for index, new in enumerate(group):
                self.in_engine[self.num_requests, index] = new
            self.num_requests += 1
            sampling = group[0][1]
            seeds = tuple(each.request.seeds[0] for _, each in group)
            continues = self.continuable.pop(sampling.after, None) if sampling.after else None
            priority = min(self.priorities[running.key] for running, _ in group)
            request = sampling.request._replace(seeds=seeds, continues=continues, priority=priority)
            requests.append(request)
        self.new = []
        if requests:
            self.runner.note_prompt(requests[0].token_ids)
        return requests

    # The following methods wait for the agents' events and handle them.

    def _wait(self, wait_for: Literal["no", "any", "all"]) -> None:
        """Handles the agents' events until the engine should continue generating."""
        timeout = 0.0
        while True:
            for event in self._drain(timeout):
                self._handle(event)
            self._stop_overdue()
            self._start_queued()
            if wait_for == "no" or not self.is_open:
                return
            if time.monotonic() - self.last_event > PATIENCE_SECONDS:
                self.awaited.clear()
            has_work = self.new or self.in_engine
            if has_work and wait_for == "any":
                return
            if has_work and not self.awaited and not self._has_parallel_calls():
                return
            timeout = CHECK_SECONDS

    def _has_parallel_calls(self) -> bool:
        """Returns whether async agents send further requests before they get any reply.

        Such calls must join the same batch of the engine in every run, since the engine's rounding
        depends on the batch.
        """
        if self.last_idle < self.last_event:
            self.runner.wait_until_idle()
            self.last_idle = time.monotonic()
        return not self.events.empty()

    def _drain(self, timeout: float = 0.0) -> Iterator[Event]:
        """Yields the queued events, waiting up to `timeout` seconds for the first one."""
        try:
            yield self.events.get(timeout=timeout)
            for _ in range(self.events.qsize()):
                yield self.events.get_nowait()
        except Empty:
            return

    def _handle(self, event: Event) -> None:
        running = self.running.get(event.api_key)
        content = event.content
        if running is None or running.ending is not None:
            if isinstance(content, Received):
                deliver(content.reply, invalid_key().reply())
            return
        running.episode.stop_clock(event.time)
        if isinstance(content, Ending):
            self._stop(running, with_limit(content, running.episode))
            return
        if event.time - self.last_event < PATIENCE_SECONDS:
            # A reward or a refusal is answered at once, which wakes the agent's event loop.
            self.last_idle = 0.0
        if isinstance(content.request, ChatRequest):
            self.runner.note_parameters(content.request, running.episode)
        try:
            samplings = running.episode.receive(content)
        except ApiError as error:
            deliver(content.reply, error.reply())
            if isinstance(error, LimitReached) and error.stops_agent:
                self._stop(running, Ending(limit=error.setting))
            return
        if samplings:
            self.new += [(running, sampling) for sampling in samplings]
            self.awaited.discard(running)
            self.last_event = time.monotonic()

    # The following methods start and stop episodes.

    def _start_queued(self) -> None:
        while self.queued:
            with SHARED:
                if not self._has_room():
                    return
                self._launch(self.queued.popleft())

    def _has_room(self) -> bool:
        """Returns whether another episode may start. Older rollout steps have precedence."""
        steps = self.runner.open_episodes
        is_next = not any(step.queued for step in steps[: steps.index(self)])
        return is_next and sum(len(step.running) for step in steps) < self.runner.max_episodes

    def _offer_room(self) -> None:
        """Tells the oldest rollout step with queued episodes that one of them may start."""
        waiting = next((step for step in [*self.runner.open_episodes] if step.queued), None)
        if waiting is not None and waiting.notify is not None:
            waiting.notify()

    def _launch(self, running: Running) -> None:
        def report(content: Received | Ending) -> None:
            self.events.put(Event(api_key, content, time.monotonic()))
            if self.notify is not None:
                self.notify()

        running.loop_number = self.runner.num_replaced_loops
        api_key = running.api_key = self.runner.endpoint.new_key(report)
        self.running[api_key] = running
        running.episode.restart()
        is_training = running.episode.request.is_training
        running.result = self.runner.launch(running.episode.record.prompt, api_key, is_training)
        running.result.add_done_callback(unless_cancelled(report))
        self.last_event = time.monotonic()
        self._update(running)

    def _stop_overdue(self) -> None:
        """Stops the episodes that have timed out. Checks at most once per CHECK_SECONDS."""
        now = time.monotonic()
        if now - self.last_check < CHECK_SECONDS or not self.events.empty():
            return
        self.last_check = now
        # While some agent runs its own code, which has a time limit, tell the hang detection that
        # this rank is making progress. If all agents are waiting for the engine, report nothing:
        # that wait has no limit and may be a hang.
        if any(not running.episode.num_unanswered for running in self.running.values()):
            rank_status.record_progress()
        with SHARED:
            self._restart_stranded()
            self._stop_overdue_at(now)
            self._restart_stranded()

    def _stop_overdue_at(self, now: float) -> None:
        """Ends the episodes that are over their time limit.

        If one of them blocks the event loop, only that episode is ended, and the loop is replaced.
        """
        active = [running for running in self.running.values() if running.ending is None]
        overdue = [
            each for each in active if each.episode.seconds(now) > each.episode.limits.seconds
        ]
        blocking_key = self.runner.blocking_key() if overdue else None
        if blocking_key is not None:
            found = (step.running.get(str(blocking_key)) for step in self.runner.open_episodes)
            blocking = [running for running in found if running and running.ending is None]
            if blocking and blocking[0] not in overdue:
                # Do not stop the episodes that have timed out: another episode is blocking their
                # event loop. That episode still has time left, or belongs to another rollout step.
                return
            overdue = blocking
        for running in overdue:
            running.episode.stop_clock(now)
            self._stop(running, Ending(limit="seconds"))
        if blocking_key is not None:
            self.runner.replace_loop()

    def _restart_stranded(self) -> None:
        """Restarts the episodes that were running on an event loop that has been replaced.

        When they repeat their requests, they get the same replies as before.
        """
        for running in [*self.running.values()]:
            if running.ending is None and running.loop_number != self.runner.num_replaced_loops:
                self._disconnect(self.running.pop(running.api_key))
                self._launch(running)

    def _stop(self, running: Running, ending: Ending) -> None:
        running.ending = ending
        self._disconnect(running)
        self.last_event = time.monotonic()
        self._update(running)

    def _disconnect(self, running: Running) -> None:
        """Revokes an episode's API key, and cancels its coroutine or thread."""
        self.runner.endpoint.revoke(running.api_key)
        if running.result is not None:
            running.result.cancel()

    def _update(self, running: Running) -> None:
        """Advances an episode once the policy has answered all of its requests.

        If its agent is still running, the engine will wait for the next call. Otherwise the
        episode's record is completed and passed on.
        """
        self.awaited.discard(running)
        if running.episode.num_unanswered:
            return
        if running.ending is None:
            self.awaited.add(running)
            return
        del self.running[running.api_key]
        record = running.episode.record
        running.episode.write_calls()
        self.runner.note_result(running.ending.value, record)
        for call in record.calls:
            self.continuable.pop(call, None)
        write_outcome(record, running.ending, self.runner.name, running.episode.refusal)
        record.end(partial(self._pass_on, running))
        self._offer_room()

    def _pass_on(self, running: Running, response: Response, conversation: Conversation) -> None:
        """Completes an episode's `EpisodeRecord`, then calls `on_response`.

        The record must be complete first, since another thread may score the episode at once.
        """
        record = running.episode.record
        num_sequences = len({turn.context for turn in record.merged.turns})
        record.episode = record.episode._replace(sequences=num_sequences)
        self.on_response(*running.key, response, conversation)


def with_limit(ending: Ending, episode: AgentEpisode) -> Ending:
    """Adds the limit that an episode had reached, if any, when its agent ended by itself."""
    if episode.has_reached_turn_limit:
        refusal = LimitReached("max_turns", episode.limits.max_turns)
        if ending.error is not None and reports_refusal(ending.error, str(refusal)):
            return Ending(limit="max_turns")
        return ending._replace(limit="max_turns", ran_past_limit=True)
    if ending.error is not None and episode.is_over_context:
        # The endpoint has refused a prompt as too long. Agent frameworks raise their own errors for
        # that, so any error after the refusal counts as reaching the context limit.
        return ending._replace(limit="context")
    return ending


def without_seed(new: tuple[Running, Sampling]) -> Request:
    return new[1].request._replace(seeds=())


def unless_cancelled(report: Callable[[Ending], None]) -> Callable[[Future[Ending]], None]:
    def on_done(result: Future[Ending]) -> None:
        if not result.cancelled():
            report(result.result())

    return on_done
