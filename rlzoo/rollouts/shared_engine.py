"""Lets several rollout steps share one inference engine, even across weight updates.

    a thread for each step    submits requests to its `EngineClient`, and gets the responses
    `SharedEngine`            hands the requests of all steps to the engine, older steps first
    an interruption           stops the engine; unfinished responses keep their tokens and requeue

An engine in the trainer's process generates in the main thread, while training waits for a step. An
engine in another process is driven by a background thread, and also generates during updates.
"""

import heapq
import itertools
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from typing import Literal

from rlzoo.engines.base import (
    Engine,
    Request,
    Response,
    SamplingParams,
    stop_strings_of,
)
from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError
from rlzoo.logs.engine_clock import EngineClock
from rlzoo.rewards.threads import in_background
from rlzoo.rollouts.segments import PartialResponse, continued_request
from rlzoo.rollouts.timing import timed_generate

# The interval for polling a condition that sends no signal when it changes.
POLL_SECONDS = 0.02
# How long the end of a run waits for the engine to stop.
CLOSE_SECONDS = 5.0
# Each rollout step has its own range of this many `Request.priority` values.
STEP_PRIORITIES = 2**20

# Identifies a response as (index of its request, index of the response within that request).
Key = tuple[int, int]


class EngineClient:
    """Submits the requests of one rollout step to the shared engine, and collects responses.

    Args:
        version: the policy version from which the responses' `token_ages` are counted. Tokens
            sampled by later weights have negative ages.

    Attributes:
        news: an event that wakes the step's thread when there is a response or other work.
        num_tokens: the tokens generated for this client so far, including unfinished responses.
        num_reread_tokens: the tokens that the engine had to process again after interruptions.
    """

    def __init__(self, shared: SharedEngine, rollout_step: int, version: int) -> None:
        self.shared = shared
        self.rollout_step = rollout_step
        self.version = version
        self.news = threading.Event()
        self.num_tokens = 0
        self.num_reread_tokens = 0
        self.num_requests = 0
        self.answered: deque[tuple[int, int, Response]] = deque()

    def submit(self, requests: Sequence[Request]) -> None:
        """Queues requests, and numbers them consecutively after those submitted earlier."""
        calls = []
        for i, request in enumerate(requests, self.num_requests):
            priority = self.rollout_step * STEP_PRIORITIES + request.priority
            for k, seed in enumerate(request.seeds):
                calls.append(OpenResponse(priority, (i, k), self, request, PartialResponse(seed)))
        self.num_requests += len(requests)
        self.shared.enqueue(calls)

    def responses(self) -> Iterator[tuple[int, int, Response]]:
        """Yields (request, index, response) for each response finished since the last call."""
        while self.answered:
            yield self.answered.popleft()

    def deliver(self, key: Key, partial: PartialResponse) -> None:
        per_token = {**partial.per_token, "token_ages": self.version - partial.versions}
        self.answered.append((*key, partial.as_response()._replace(per_token=per_token)))
        self.news.set()


@dataclass(order=True)
class OpenResponse:
    """An unfinished response, which waits for the engine or is being generated."""

    priority: int
    # The pair (request index, response index). The request index is the one that the `EngineClient`
    # assigned, which can differ from the engine's.
    key: Key
    client: EngineClient = field(compare=False)
    request: Request = field(compare=False)
    partial: PartialResponse = field(compare=False)


class SharedEngine:
    """One inference engine that generates for several rollout steps at the same time.

    It generates the responses of all its clients with the engine's current weights.

    Attributes:
        has_episodes: whether a request may continue an earlier response; see `FollowUps`.
        oldest_step: the index of the oldest queued rollout step. Priorities are passed to the
            engine relative to it, so that they stay small.
    """

    def __init__(
        self, engine: Engine, params: SamplingParams, clock: EngineClock, has_episodes: bool = True
    ) -> None:
        self.has_episodes = has_episodes
        self.oldest_step = 0
        self.engine = engine
        self.params = params
        self.clock = clock
        self.waiting: list[OpenResponse] = []  # a heap, ordered by priority
        self.changed = threading.Condition()  # guards `waiting`
        self._background: Future[None] | None = None
        self._is_pausing = False

    def enqueue(self, calls: Sequence[OpenResponse]) -> None:
        if not calls:
            return
        with self.changed:
            for call in calls:
                heapq.heappush(self.waiting, call)
            self.changed.notify_all()

    def dequeue(self, limit: float) -> list[OpenResponse]:
        """Removes and returns up to `limit` waiting responses, in order of priority."""
        with self.changed:
            count = int(min(limit, len(self.waiting)))
            return [heapq.heappop(self.waiting) for _ in range(count)]

    def notify(self) -> None:
        """Wakes `serve`, so that it checks its stop condition at once."""
        with self.changed:
            self.changed.notify_all()

    def wait_for_change(self) -> None:
        with self.changed:
            self.changed.wait(POLL_SECONDS)

    def serve(self, until: Callable[[], bool]) -> None:
        """Generates until `until()` is true.

        An engine in another process then keeps generating until `pause` is called.
        """
        if not capabilities(self.engine).runs_in_own_process:
            self._generate(until)
            return
        if self._background is None:
            self._is_pausing = False
            self._background = in_background(self._generate_until_paused, "rlzoo-engine-calls")
        while not until() and not self._background.done():
            self.wait_for_change()
        if self._background.done():
            self.pause()

    def pause(self) -> None:
        """Interrupts an engine that runs in another process, and re-raises its error, if any."""
        if (background := self._interrupt()) is not None:
            background.result()

    def close(self) -> None:
        """Interrupts the engine, waits briefly for it to stop, and drops all queued responses."""
        if (background := self._interrupt()) is not None:
            wait([background], timeout=CLOSE_SECONDS)
        self.dequeue(math.inf)

    def _interrupt(self) -> Future[None] | None:
        background = self._background
        self._background = None
        self._is_pausing = True
        self.notify()
        return background

    def _generate_until_paused(self) -> None:
        self._generate(lambda: self._is_pausing)

    def _generate(self, until: Callable[[], bool]) -> None:
        while not until():
            calls = RunningCalls(self, until)
            arguments = (self.params, calls.version, calls.add, calls)
            try:
                timed_generate(self.engine, self.clock, [], *arguments)
            finally:
                # Requeue the responses for which the engine has returned no token.
                self.enqueue([*calls.running.values()])
            if not calls.was_asked and not until():
                raise UserError(
                    f"max_staleness: {type(self.engine).__name__}.generate returned without calling"
                    " `follow_ups.take`, which supplies its requests"
                    " (rlzoo.engines.base.FollowUps). Call it, or set max_staleness=0."
                )


class RunningCalls:
    """Feeds waiting requests to a running `Engine.generate` call until `until()` is true.

    The engine gets this object as its `FollowUps`.
    """

    def __init__(self, shared: SharedEngine, until: Callable[[], bool]) -> None:
        self.shared = shared
        self.until = until
        self.version = shared.engine.version
        self.has_episodes = shared.has_episodes
        # This offset is subtracted from each request's priority. It stays fixed during
        # `Engine.generate`, since the engine compares the priorities of new requests with those of
        # running ones.
        self.first_priority = shared.oldest_step * STEP_PRIORITIES
        self.running: dict[Key, OpenResponse] = {}  # keyed by the engine's (request, index)
        # `EngineClient` and the engine number their requests differently. For each finished
        # response, this maps the client's (request, index) to the engine's. A later turn of the
        # episode needs the engine's pair to continue the response.
        self.engine_keys: dict[tuple[EngineClient, Key | None], Key] = {}
        self.num_requests = 0
        self.was_asked = False
        self._was_interrupted = False

    @property
    def is_interrupted(self) -> bool:
        self._was_interrupted = self._was_interrupted or self.until()
        return self._was_interrupted

    @property
    def is_open(self) -> bool:
        return not self.is_interrupted

    def take(self, wait_for: Literal["no", "any", "all"]) -> list[Request]:
        """Returns the next requests for the engine; see `FollowUps`.

        It only blocks if no response is running, so running responses never wait for tools.
        """
        shared = self.shared
        self.was_asked = True
        may_wait = wait_for != "no" and not self.running
        with shared.changed:
            while may_wait and not shared.waiting and self.is_open:
                shared.wait_for_change()
        if self.is_interrupted:
            return []
        # Give the engine only as many responses as fit into its batch (`max_rows`). The others wait
        # in rlzoo's queue, since the engine would serve them in order of arrival and ignore their
        # priorities.
        free_rows = (capabilities(shared.engine).max_rows or math.inf) - len(self.running)
        calls = shared.dequeue(max(0, free_rows))
        return [self._start([*group]) for _, group in itertools.groupby(calls, key=shared_prompt)]

    def _start(self, calls: Sequence[OpenResponse]) -> Request:
        """Builds one engine request for responses that share an input, and marks them running."""
        for index, call in enumerate(calls):
            self.running[self.num_requests, index] = call
        self.num_requests += 1
        first = calls[0]
        request = first.request._replace(priority=first.priority - self.first_priority)
        if first.partial.length:
            request = continued_request(request, first.partial, self._limit(request))
            first.client.num_reread_tokens += len(request.token_ids)
            return request
        seeds = tuple(call.partial.seed for call in calls)
        continues = self.engine_keys.pop((first.client, request.continues), None)
        return request._replace(seeds=seeds, continues=continues)

    def _limit(self, request: Request) -> int:
        return request.max_tokens or self.shared.params.max_response_tokens

    def add(self, request: int, index: int, segment: Response) -> None:
        """Appends new tokens to a response, and delivers the response to its `EngineClient`.

        A response that an interruption has left unfinished is queued again instead.
        """
        call = self.running.pop((request, index))
        client = call.client
        client.num_tokens += len(segment.token_ids)
        length = call.partial.length + len(segment.token_ids)
        params = self.shared.params
        stop = stop_strings_of(call.request, params)
        params = params._replace(max_response_tokens=self._limit(call.request), stop=stop)
        call.partial = call.partial.extended(segment, self.version, params)
        if self._was_interrupted and not call.partial.has_ended(params):
            self.shared.enqueue([call])
            return
        # Let a later turn of the episode continue this response inside the engine. That is not
        # possible if the response was cut at a stop string, since the engine would still hold the
        # removed tokens.
        if call.partial.length == length:
            self.engine_keys[client, call.key] = (request, index)
        client.deliver(call.key, call.partial)


def shared_prompt(call: OpenResponse) -> object:
    """Returns a grouping key. Responses with equal keys can share one engine request.

    These are the responses of the same request that have no tokens yet.
    """
    return call.client, call.key if call.partial.length else call.key[0]
