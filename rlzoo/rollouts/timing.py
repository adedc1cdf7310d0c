"""Measures how long an engine works during a call of `generate`."""

from collections.abc import Sequence
from typing import Any, Literal

from rlzoo.engines.base import Engine, FollowUps, OnResponse, Request, Response, SamplingParams
from rlzoo.logs.engine_clock import EngineClock


def timed_generate(
    engine: Engine,
    clock: EngineClock,
    requests: Sequence[Request],
    params: SamplingParams,
    version: int,
    on_response: OnResponse,
    follow_ups: FollowUps | None = None,
) -> list[list[Response]]:
    """Calls `Engine.generate`, and measures on `clock` how long the engine is busy.

    The clock runs while the engine has unfinished responses and is not waiting for follow-ups.
    """
    call = TimedCall(clock, on_response, follow_ups)
    # An engine may lack the parameter `follow_ups` (a source of further requests). So pass that
    # argument only if it is not None.
    further = () if follow_ups is None else (call,)
    call.count(requests)
    try:
        return engine.generate(requests, params, version, call.add, *further)
    finally:
        clock.set_running(False)


class TimedCall:
    """Wraps an engine's callbacks, to run a clock only while the engine has work to do.

    For this, it counts the unfinished responses.
    """

    def __init__(self, clock: EngineClock, on_response: OnResponse, follow_ups: Any) -> None:
        self.clock = clock
        self.on_response = on_response
        self.follow_ups = follow_ups
        self.num_unfinished = 0

    def count(self, requests: Sequence[Request]) -> None:
        self.num_unfinished += sum(len(request.seeds) for request in requests)
        self.clock.set_running(self.num_unfinished > 0)

    def add(self, request: int, index: int, response: Response) -> None:
        self.num_unfinished -= 1
        self.clock.set_running(self.num_unfinished > 0)
        self.on_response(request, index, response)

    def take(self, wait_for: Literal["no", "any", "all"]) -> Sequence[Request]:
        if wait_for != "no":
            self.clock.set_running(False)
        requests: Sequence[Request] = self.follow_ups.take(wait_for)
        self.count(requests)
        return requests

    def __getattr__(self, name: str) -> Any:
        """Forwards all other attributes, including optional ones, to `self.follow_ups`."""
        return getattr(self.follow_ups, name)
