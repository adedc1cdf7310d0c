"""Simulates vLLM's scheduler for one engine call, to count decoding steps and recomputed tokens.

vLLM runs requests in their order of arrival while the cache has room. When the cache is full, it
preempts the newest request. Later it recomputes those tokens of that request whose cache blocks
were overwritten. `python -m experiments.layouts.scheduler` compares this module with the real
scheduler.
"""

import functools
import heapq
import math
from collections import Counter
from collections.abc import Sequence
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

# Response lengths are assumed to be log-normal. This is the standard deviation of log(length).
LENGTH_SPREAD = 0.68
GOLDEN_RATIO = (math.sqrt(5) - 1) / 2
NUM_BISECTIONS = 24


class Request(NamedTuple):
    """A simulated vLLM request: a response, or the part generated in one rollout step."""

    cached: int  # tokens that the request has in the cache before its first decoding step
    new: int  # tokens that the request generates


class Schedule(NamedTuple):
    """The result of simulating one vLLM call: its decoding steps and recomputed tokens."""

    # Maps each batch size to the number of decoding steps with that size.
    steps: Counter[int]
    # Tokens that are computed again after preemptions.
    recomputed: int


@functools.lru_cache(maxsize=64)
def response_lengths(count: int, mean: float, limit: int) -> tuple[int, ...]:
    """Returns `count` simulated response lengths with mean `mean`, capped at `limit`.

    Their quantiles are the multiples of the golden ratio modulo 1, so that any consecutive lengths
    are a fair sample.
    """
    quantiles = (0.5 + GOLDEN_RATIO * np.arange(count)) % 1
    factors = np.exp(LENGTH_SPREAD * np.array([NormalDist().inv_cdf(x) for x in quantiles]))
    low = 0.0
    high = limit / factors.min()
    for _ in range(NUM_BISECTIONS):
        median = (low + high) / 2
        if np.minimum(median * factors, limit).mean() < mean:
            low = median
        else:
            high = median
    return tuple(np.clip(np.round(high * factors), 1, limit).astype(int).tolist())


def schedule(requests: Sequence[Request], capacity: float, rows: int) -> Schedule:
    """Simulates vLLM's scheduler until all requests have finished.

    Args:
        capacity: the size of the cache in tokens. It is raised to what the largest request needs.
        rows: the largest number of requests in a decoding step.
    """
    scheduler = Scheduler(requests, capacity, rows)
    while scheduler.waiting or scheduler.running:
        scheduler.admit()
        scheduler.decode()
    return Schedule(scheduler.steps, scheduler.recomputed)


class Scheduler:
    """The state of a simulation of vLLM's scheduler.

    The simulation jumps from one finished or preempted request to the next.

    Attributes:
        waiting: the indices of the requests that are not running; the next one to start is last.
        running: the step at which each running request ends, by index, in order of arrival.
        ends: a heap of pairs (end step, index). Entries of preempted requests stay in it until
            `decode` drops them.
        remaining: the tokens that each request had yet to generate when it last stopped running.
        reusable: the tokens of the next waiting request that are still in free blocks of the cache.
    """

    def __init__(self, requests: Sequence[Request], capacity: float, rows: int) -> None:
        self.requests = requests
        self.capacity = max(int(capacity), *(x.cached + x.new for x in requests))
        self.rows = rows
        self.waiting = [*reversed(range(len(requests)))]
        self.running: dict[int, int] = {}
        self.ends: list[tuple[int, int]] = []
        self.remaining = [request.new for request in requests]
        self.step = 0
        self.used = 0
        self.reusable = 0
        self.steps = Counter[int]()
        self.recomputed = 0

    def generated(self, index: int) -> int:
        return self.requests[index].new - self.remaining[index]

    def size(self, index: int) -> int:
        return self.requests[index].cached + self.generated(index)

    def admit(self) -> None:
        """Starts waiting requests while the KV cache can hold them plus one decoding step."""
        while self.waiting and len(self.running) < self.rows:
            index = self.waiting[-1]
            if self.used + self.size(index) + len(self.running) >= self.capacity:
                return
            self.waiting.pop()
            self.used += self.size(index)
            self.recomputed += max(0, self.generated(index) - self.reusable)
            self.reusable = 0
            self.running[index] = self.step + self.remaining[index]
            heapq.heappush(self.ends, (self.running[index], index))

    def decode(self) -> None:
        """Decodes until a request finishes, or until the KV cache is full and one is preempted."""
        while self.running.get(self.ends[0][1]) != self.ends[0][0]:
            heapq.heappop(self.ends)
        end, index = self.ends[0]
        batch = len(self.running)
        num_steps = min(end - self.step, (self.capacity - self.used) // batch)
        self.steps[batch] += num_steps
        self.step += num_steps
        self.used += num_steps * batch
        self.reusable = max(0, self.reusable - num_steps * batch)
        if self.step == end:
            self.stop(index)
        else:
            last = next(reversed(self.running))
            self.stop(last)
            self.waiting.append(last)
            self.reusable = self.generated(last)

    def stop(self, index: int) -> None:
        self.remaining[index] = self.running.pop(index) - self.step
        self.used -= self.size(index)
