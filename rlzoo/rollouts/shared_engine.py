"""One engine for the calls of several rollout steps, which outlive its weight syncs.

    a thread for each step    submits requests to its `EngineClient`, and gets the responses
    `SharedEngine`            hands the calls of all steps to the engine, older steps first
    an interruption           stops the engine; a cut call keeps its tokens and waits again

An engine in the trainer's process generates in the main thread, while that waits for a step. One in
another process generates in a thread, also during updates.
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

POLL_SECONDS = 0.02  # between two looks at a condition that sends no signal
CLOSE_SECONDS = 5.0  # that the end of a run waits for the engine to stop
STEP_PRIORITIES = 2**20  # values of `Request.priority` that each rollout step has

Key = tuple[int, int]  # (request, index in it) of a response


class EngineClient:
    """The requests of one rollout step, and their responses.

    Args:
        version: of the weights from which the `token_ages` of its responses count. Tokens of later
            weights have negative ages.

    Attributes:
        news: set when there is a response, or anything else for the thread of the step.
        num_tokens: that the engine has generated for it, also for calls that have not ended.
        num_reread_tokens: that the engine has processed again after interruptions.
    """

    def __init__(self, shared: "SharedEngine", rollout_step: int, version: int) -> None:
        self.shared = shared
        self.rollout_step = rollout_step
        self.version = version
        self.news = threading.Event()
        self.num_tokens = 0
        self.num_reread_tokens = 0
        self.num_requests = 0
        self.answered: deque[tuple[int, int, Response]] = deque()

    def submit(self, requests: Sequence[Request]) -> None:
        """Queues requests, whose indices follow those of all earlier ones."""
        calls = []
        for i, request in enumerate(requests, self.num_requests):
            priority = self.rollout_step * STEP_PRIORITIES + request.priority
            for k, seed in enumerate(request.seeds):
                calls.append(OpenResponse(priority, (i, k), self, request, PartialResponse(seed)))
        self.num_requests += len(requests)
        self.shared.enqueue(calls)

    def responses(self) -> Iterator[tuple[int, int, Response]]:
        """The responses that have ended since the last call, each after its key."""
        while self.answered:
            yield self.answered.popleft()

    def deliver(self, key: Key, partial: PartialResponse) -> None:
        per_token = {**partial.per_token, "token_ages": self.version - partial.versions}
        self.answered.append((*key, partial.as_response()._replace(per_token=per_token)))
        self.news.set()


@dataclass(order=True)
class OpenResponse:
    """One response that has not ended."""

    priority: int
    key: Key  # as its client counts
    client: EngineClient = field(compare=False)
    request: Request = field(compare=False)
    partial: PartialResponse = field(compare=False)


class SharedEngine:
    """Generates the responses of all its clients with the engine's present weights.

    Attributes:
        has_episodes: see `FollowUps`.
        oldest_step: that is queued. The engine's priorities count from it, so they stay small.
    """

    def __init__(
        self, engine: Engine, params: SamplingParams, clock: EngineClock, has_episodes: bool = True
    ) -> None:
        self.has_episodes = has_episodes
        self.oldest_step = 0
        self.engine = engine
        self.params = params
        self.clock = clock
        self.waiting: list[OpenResponse] = []  # a heap
        self.changed = threading.Condition()  # guards it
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
        """The waiting calls that come first, at most `limit`."""
        with self.changed:
            count = int(min(limit, len(self.waiting)))
            return [heapq.heappop(self.waiting) for _ in range(count)]

    def notify(self) -> None:
        """Lets `serve` look at its condition at once."""
        with self.changed:
            self.changed.notify_all()

    def wait_for_change(self) -> None:
        with self.changed:
            self.changed.wait(POLL_SECONDS)

    def serve(self, until: Callable[[], bool]) -> None:
        """Generates until a condition holds. An engine in another process then goes on until
        `pause`."""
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
        """Interrupts an engine in another process, and raises its error if it has had one."""
        if (background := self._interrupt()) is not None:
            background.result()

    def close(self) -> None:
        """Interrupts the engine without waiting long for it, and drops all calls."""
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
                self.enqueue([*calls.running.values()])  # of which the engine has no token
            if not calls.was_asked and not until():
                raise UserError(
                    f"max_staleness: {type(self.engine).__name__}.generate has returned without"
                    " calling `follow_ups.take`, which has all its requests"
                    " (rlzoo.engines.base.FollowUps). Call it, or set max_staleness=0."
                )


class RunningCalls:
    """The follow-ups of one call of `Engine.generate`, which lasts until a condition holds."""

    def __init__(self, shared: SharedEngine, until: Callable[[], bool]) -> None:
        self.shared = shared
        self.until = until
        self.version = shared.engine.version
        self.has_episodes = shared.has_episodes
        # It is fixed for the call, since the engine compares new requests with running ones.
        self.first_priority = shared.oldest_step * STEP_PRIORITIES
        self.running: dict[Key, OpenResponse] = {}  # by the engine's keys
        self.engine_keys: dict[tuple[EngineClient, Key | None], Key] = {}  # of ended responses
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
        """See `FollowUps`. It never lets running responses wait for tools."""
        shared = self.shared
        self.was_asked = True
        may_wait = wait_for != "no" and not self.running
        with shared.changed:
            while may_wait and not shared.waiting and self.is_open:
                shared.wait_for_change()
        if self.is_interrupted:
            return []
        # An engine with `max_rows` serves its own queue in order of arrival, so calls wait here.
        free_rows = (capabilities(shared.engine).max_rows or math.inf) - len(self.running)
        calls = shared.dequeue(max(0, free_rows))
        return [self._start([*group]) for _, group in itertools.groupby(calls, key=shared_prompt)]

    def _start(self, calls: Sequence[OpenResponse]) -> Request:
        """The engine's request for calls that read the same tokens."""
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
        """The engine's `on_response`."""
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
        if call.partial.length == length:  # else the engine has tokens beyond a stop string
            self.engine_keys[client, call.key] = (request, index)
        client.deliver(call.key, call.partial)


def shared_prompt(call: OpenResponse) -> object:
    """Equal for calls that one request can hold: those of the same request that have no token."""
    return call.client, call.key if call.partial.length else call.key[0]
