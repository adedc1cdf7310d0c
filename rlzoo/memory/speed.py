"""Estimates from data sheets how long vLLM decodes with a cache of some size, and how long the
trainer takes to make room for a larger one."""

import math
from typing import NamedTuple

from rlzoo.memory.formulas import Shape, paged_token, state_bytes
from rlzoo.models.flops import Gpu

# Assumptions of docs/scale.md; none was measured
DECODING_EFFICIENCY = 0.5  # of the data sheet's speed
HOST_BANDWIDTH = 10e9  # bytes per second between a GPU and host memory that is not pinned
PROMPT_LENGTH = 0.25  # mean length of a prompt, as a share of the maximum length
RESPONSE_LENGTH = 0.5  # the same for a response, where a single estimate is needed
# Offloading is a clear gain if it saves at least
MIN_SAVING_PER_MOVING = 2.0  # times the seconds that it costs,
MIN_SAVED_SHARE = 0.1  # and, net, this share of the seconds of decoding.


class GenerationWork(NamedTuple):
    """The responses that one engine generates at once."""

    responses: float
    prompt: float  # mean tokens of a prompt
    mean: float  # mean tokens of a response
    longest: int  # tokens of the longest response


class OffloadTimes(NamedTuple):
    """Estimated seconds of a rollout step."""

    resident: float  # of decoding beside the trainer
    offloaded: float  # of decoding with the trainer in host memory
    moving: float

    @property
    def is_clear_gain(self) -> bool:
        saved = self.resident - self.offloaded
        is_worth_moving = saved >= MIN_SAVING_PER_MOVING * self.moving
        return is_worth_moving and saved - self.moving >= MIN_SAVED_SHARE * self.resident


def segment_length(limit: int, partial_rollout_tokens: int | None, max_staleness: int) -> int:
    """Tokens of the longest response that one rollout step has to wait for. With `max_staleness`,
    a response is decoded during all the steps for which it is under way.

    Args:
        limit: tokens of a response.
    """
    return partial_rollout_tokens or math.ceil(limit / (max_staleness + 1))


def responses_at_once(work: GenerationWork, shape: Shape, cache: float, rows: int) -> float:
    """How many responses of the mean length vLLM decodes together; see `decoding_seconds`."""
    response = paged_token(shape, 2) * (work.prompt + work.mean) + state_bytes(shape)
    return max(1.0, min(rows, cache / max(1.0, response)))


def decoding_seconds(
    work: GenerationWork, shape: Shape, gpu: Gpu, *, devices: int, cache: float, rows: int
) -> float:
    """Seconds that an engine needs to generate, with weights and cache in bfloat16.

    Each decoding step reads the weights that its active rows use, and their keys and values. It
    reads and writes their recurrent states. There are as many steps as the longest response has
    tokens, or more if not all rows fit at once.

    Args:
        devices: GPUs of the engine.
        cache: bytes of its cache over all GPUs.
        rows: largest number of responses that are decoded at once.
    """
    at_once = responses_at_once(work, shape, cache, rows)
    steps = max(work.responses * work.mean / at_once, work.longest)
    active = work.responses * work.mean / steps
    row_bytes = paged_token(shape, 2) * (work.prompt + work.mean / 2) + 2 * state_bytes(shape)
    bytes_moved = 2 * shape.used_by(max(1.0, active)) + active * row_bytes
    operations = 2 * shape.active * active
    assert gpu.bandwidth is not None and gpu.peak is not None
    step_seconds = max(bytes_moved / gpu.bandwidth, operations / gpu.peak)
    return steps * step_seconds / devices / DECODING_EFFICIENCY


def moving_seconds(offloaded: float, weights: float) -> float:
    """Seconds to move so many bytes of the trainer to host memory and back, and to send the engine
    so many bytes of weights from there."""
    return (2 * offloaded + weights) / HOST_BANDWIDTH
