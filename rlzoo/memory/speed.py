"""Estimates generation, training and trainer offloading times from GPU data sheets.

vLLM's time depends on the size of its cache, which offloading enlarges. None of the estimates was
measured.
"""

import functools
import math
from typing import NamedTuple

from rlzoo.memory.communication import (
    HOST_BANDWIDTH,
    engine_exchange_seconds,
    link_bandwidth,
    ring_seconds,
    trainer_traffic,
    waiting_seconds,
)
from rlzoo.memory.formulas import Setting, Shape, paged_token, state_bytes
from rlzoo.memory.scheduler import Request, Schedule, response_lengths, schedule
from rlzoo.models.gpu_specs import GPUS, Gpu

# `MEMORY_EFFICIENCY` and `LAYER_SECONDS` reproduce a measurement in vLLM's blog of 2026-04-22.
# There, a decoding step of Llama-3.1-8B on an H100 takes 6.44 ms, and 43.7 ns for each token in the
# KV cache.
MEMORY_EFFICIENCY = 0.9  # achieved share of the data sheet's memory bandwidth
# The fixed time of one layer's kernels, which does not shrink with more GPUs.
LAYER_SECONDS = 45e-6
# The constants below are assumed, not measured.
ENGINE_EFFICIENCY = 0.6  # achieved share of peak FLOPs in the engine's matrix products
# share of peak FLOPs that the trainer achieves, averaged over a whole pass
TRAINING_EFFICIENCY = 0.4
# Generation is assumed to take this many times as long in a real run as in a benchmark, because of
# seeds, log-probs and Python overhead.
GENERATION_MARGIN = 1.5
# The seconds of Python that schedule a generated token and collect it. `GENERATION_MARGIN` covers
# them for a rank's own responses. With tensor parallelism, each rank also spends them on the
# responses of its engine's other ranks.
HOST_TOKEN_SECONDS = 10e-6
PROMPT_LENGTH = 0.25  # The mean length of a prompt, as a share of the maximum length.
# The assumed mean response length, as a share of the maximum length. It is used when a single
# estimate is needed.
RESPONSE_LENGTH = 0.5
# The number of tokens in a block of vLLM's KV cache. A sequence wastes one block on average: half a
# block after the prompt, and half a block after the response.
BLOCK_TOKENS = 16
# vLLM's scheduler is simulated for at most this many responses, or four times its largest batch if
# that is more. For more responses, the time is extrapolated linearly.
MAX_SCHEDULED = 2048
# Offloading the trainer counts as a clear gain only if the decoding time saved is at least this
# many times the transfer time. `MIN_SAVED_SHARE` is a second condition.
MIN_SAVING_PER_MOVING = 2.0
# Offloading the trainer counts as a clear gain only if its net time saving is at least this
# fraction of the decoding time.
MIN_SAVED_SHARE = 0.1


class GenerationWork(NamedTuple):
    """The number and lengths of the responses that one engine generates at once."""

    responses: float
    prompt: float  # mean tokens of a prompt
    mean: float  # mean tokens of a response
    longest: int  # tokens of the longest response
    # The estimate assumes that one rollout step generates at most this many tokens of a response;
    # see `segment_length`. None means that responses are generated whole.
    segment: int | None = None
    group: float = 1  # number of responses that share a prompt in the cache

    def continuations(self, responses: float, mean: float) -> GenerationWork:
        """Returns the work of `extend_rollouts` for `responses` responses of `mean` new tokens.

        Each is assumed to continue a prefix of an original response, and to end where that did.
        """
        prefix = self.prompt + max(0.0, self.mean - mean)
        return GenerationWork(responses, prefix, mean, self.longest)


class OffloadTimes(NamedTuple):
    """The estimated seconds in a rollout step, with and without `offload_trainer`."""

    resident: float  # decoding while the trainer stays on the GPU
    offloaded: float  # decoding while the trainer is in host memory
    moving: float

    @property
    def is_clear_gain(self) -> bool:
        saved = self.resident - self.offloaded
        is_worth_moving = saved >= MIN_SAVING_PER_MOVING * self.moving
        return is_worth_moving and saved - self.moving >= MIN_SAVED_SHARE * self.resident


def with_known_speed(gpu: Gpu) -> Gpu:
    """Returns `gpu` if its speed is known, and otherwise an H100 with the links of `gpu`.

    A fast GPU is assumed so that the time which a larger cache saves is not overestimated.
    """
    return GPUS["h100"]._replace(nvlink=gpu.nvlink) if gpu.peak is None else gpu


def segment_length(limit: int, partial_rollout_tokens: int | None, max_staleness: int) -> int:
    """Returns how many tokens of a response one rollout step has to wait for.

    With `max_staleness`, the decoding of a response is spread over all steps during which it runs.

    Args:
        limit: the most tokens in a response.
    """
    return partial_rollout_tokens or math.ceil(limit / (max_staleness + 1))


def responses_at_once(work: GenerationWork, shape: Shape, cache: float, rows: int) -> float:
    """Returns how many average-length responses vLLM's KV cache and batch limit allow."""
    response = paged_token(shape, 2) * (work.prompt / work.group + work.mean) + state_bytes(shape)
    return max(1.0, min(rows, cache / max(1.0, response)))


def segments(work: GenerationWork) -> list[Request]:
    """Returns the simulated engine requests of a typical rollout step, ignoring prompts.

    Responses are cut into segments of `work.segment` tokens, and each segment is one request.
    """
    size = work.segment or work.longest
    lengths = response_lengths(math.ceil(work.responses), work.mean, work.longest)
    starts = reversed(range(0, work.longest, size))
    return [Request(x, min(size, length - x)) for x in starts for length in lengths if length > x]


@functools.lru_cache(maxsize=256)
def engine_schedule(work: GenerationWork, shape: Shape, cache: float, rows: int) -> Schedule:
    """Simulates vLLM with a KV cache of `cache` bytes; counts steps and recomputed tokens."""
    token_bytes = max(1, paged_token(shape, 2))
    fixed = round(work.prompt / work.group + state_bytes(shape) / token_bytes) + BLOCK_TOKENS
    requests = [Request(fixed + x.cached, x.new) for x in segments(work)]
    return schedule(requests, cache / token_bytes, rows)


def decoding_seconds(
    work: GenerationWork, shape: Shape, gpu: Gpu, *, devices: int, cache: float, rows: int
) -> float:
    """Returns the seconds that an engine needs to generate, with weights and cache in bfloat16.

    Args:
        devices: GPUs of the engine.
        cache: bytes of its cache over all GPUs.
        rows: largest number of responses that are decoded at once.
    """
    assert gpu.bandwidth is not None and gpu.peak is not None
    most = max(MAX_SCHEDULED, 4 * rows)
    if work.responses > most:
        seconds_of = functools.partial(decoding_seconds, devices=devices, cache=cache, rows=rows)
        half, whole = (seconds_of(work._replace(responses=x), shape, gpu) for x in (most / 2, most))
        return whole + (work.responses - most) * (whole - half) / (most / 2)
    # With more GPUs than key-value heads, the heads and their cache are replicated.
    copies = max(1.0, devices / shape.key_heads)
    steps, recomputed = engine_schedule(work, shape, cache / copies, rows)
    seconds = sum(count * batch_seconds(shape, gpu, devices, x) for x, count in steps.items())
    # Adds decoding steps up to the maximum length, because a rollout step waits for the longest
    # response of any engine.
    tail = max(0, min(work.longest, work.segment or work.longest) - steps.total())
    seconds += tail * batch_seconds(shape, gpu, devices, 1)
    requests = segments(work)
    context = sum(x.new * (work.prompt + x.cached + x.new / 2) for x in requests)
    states = 2 * state_bytes(shape) * sum(x.new for x in requests)
    cache_reads = copies * paged_token(shape, 2) * context + states
    seconds += cache_reads / devices / (MEMORY_EFFICIENCY * gpu.bandwidth)
    prefilled = recomputed + sum(work.prompt / work.group + x.cached for x in requests)
    seconds += product_seconds(shape, gpu, devices, prefilled)
    seconds += engine_exchange_seconds(shape, gpu, devices, prefilled)
    tokens_of_others = sum(x.new for x in requests) * (devices - 1) / devices
    return GENERATION_MARGIN * seconds + HOST_TOKEN_SECONDS * tokens_of_others


def batch_seconds(shape: Shape, gpu: Gpu, devices: int, batch: int) -> float:
    """Estimates the seconds of one decoding step for `batch` responses.

    The time to read the KV cache is not included.
    """
    assert gpu.bandwidth is not None
    # A decoding step only looks up rows of the embedding, so an untied embedding does not count
    # among the weights that the step reads.
    weights = shape.used_by(batch) - (0 if shape.tied else shape.head)
    reading = 2 * weights / devices / (MEMORY_EFFICIENCY * gpu.bandwidth)
    layers = shape.layers * LAYER_SECONDS + max(
        reading, product_seconds(shape, gpu, devices, batch)
    )
    # The ranks gather the logits in float32, the default of `head_dtype` on a GPU.
    logits = ring_seconds(4 * shape.vocabulary * batch, devices, link_bandwidth(gpu))
    return layers + engine_exchange_seconds(shape, gpu, devices, batch) + logits


def product_seconds(shape: Shape, gpu: Gpu, devices: int, tokens: float) -> float:
    """Estimates the seconds of an engine's weight matrix products for `tokens` tokens."""
    assert gpu.peak is not None
    return 2 * shape.active * tokens / devices / (ENGINE_EFFICIENCY * gpu.peak)


def passing_seconds(operations: float, gpu: Gpu, devices: int) -> float:
    """Estimates the trainer's seconds for `operations` FLOPs, split over `devices` GPUs."""
    assert gpu.peak is not None
    return operations / (TRAINING_EFFICIENCY * gpu.peak * devices)


def float32_experts_factor(shape: Shape, setting: Setting, gpu: Gpu) -> float:
    """Returns how many times as long the policy's passes take because experts compute in float32.

    Autocast does not cover `grouped_mm`, for which transformers casts the input to the dtype of
    the experts. DeepSpeed and FSDP convert the weights instead.
    """
    is_float32 = setting.compute_dtype == "autocast" and setting.bytes_per_weight == 4
    if not is_float32 or gpu.peak is None or gpu.float32_peak is None:
        return 1.0
    share = shape.experts * shape.expert_share / shape.active
    return 1 + share * (gpu.peak / gpu.float32_peak - 1)


def update_passes(setting: Setting) -> int:
    """Returns the FLOPs of an update, in units of one forward pass of the policy."""
    backward = 2 if setting.adapters is None else 1  # Frozen weights have no gradient.
    return setting.models * (1 + backward + setting.recompute)


def microbatch_seconds(shape: Shape, setting: Setting, gpu: Gpu, tokens: int) -> float:
    """Estimates one rank's seconds to train on a microbatch, including communication."""
    computing = passing_seconds(2 * shape.active * tokens * update_passes(setting), gpu, 1)
    traffic = trainer_traffic(shape, setting)
    size = setting.models * (traffic.forward + traffic.backward)
    return computing + waiting_seconds(size, computing, setting, gpu)


def moving_seconds(offloaded: float, weights: float) -> float:
    """Returns the seconds that offloading takes in a rollout step.

    It moves `offloaded` bytes of the trainer to host memory and back, and sends `weights` bytes
    from host memory to the engine.
    """
    return (2 * offloaded + weights) / HOST_BANDWIDTH
