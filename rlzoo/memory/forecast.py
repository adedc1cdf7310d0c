"""Estimates a run's device memory before the run starts; see formulas.py and activations.py.

The forecast replaces `auto` in `algo.tokens_per_microbatch`, `engine.gpu_memory_share`,
`engine.max_rows` and `model.gradient_checkpointing`, decides `offload_trainer=auto`, and refuses a
run that does not fit.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch

from rlzoo.errors import UserError
from rlzoo.logs.machine import machine_bytes
from rlzoo.memory import formulas
from rlzoo.memory.activations import measure_activations
from rlzoo.memory.inputs import CONTEXT, ENGINE_WORK, SLACK, MemoryInputs
from rlzoo.memory.speed import (
    GenerationWork,
    OffloadTimes,
    decoding_seconds,
    microbatch_seconds,
    moving_seconds,
)
from rlzoo.memory.workload import Hardware
from rlzoo.models.cpu import MIN_WIDTH
from rlzoo.models.gpu_specs import Gpu
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.own_files import reserve
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import Node

FILE = "forecast.json"
# The upper limit for `tokens_per_microbatch=auto`, by device type. Larger microbatches are not
# faster.
MAX_TOKENS = {"cuda": 65_536, "cpu": 16_384}
# The upper limit for `tokens_per_microbatch=auto` on a CPU, for a model with a large hidden size.
# CPU caches favour small microbatches.
WIDE_CPU_TOKENS = 2_048
# A microbatch with this many tokens is enough to keep a GPU busy.
ENOUGH_TOKENS = 8_192
# A single GPU exchanges nothing with other ranks, so smaller microbatches are enough.
ENOUGH_TOKENS_ON_ONE_GPU = 4_096
# With sharding, gradient checkpointing is turned off only if this fraction of the memory still
# stays free. The margin is needed because sharded ranks cannot retry a pass that has run out of
# memory.
FREE_SHARE = 0.2
# `tokens_per_microbatch=auto` chooses a multiple of this number, unless the value has to be raised
# to hold the longest sequence.
TOKENS_STEP = 1_024
# The most responses that engine=transformers decodes at once with `max_rows=auto`. More are not
# faster.
MAX_ROWS = 1_024
# Items of the memory estimate that are smaller than this many bytes are not printed.
MIN_PART = 5e7
# A CPU run is refused if it needs more than this multiple of the machine's memory. A run below that
# limit is allowed, even if it has to swap.
SWAP = 1.5
PHASES = ("training", "sampling", "syncing", "planning")
TENSOR_PARALLEL = ("engine.tensor_parallel", "engine.vllm.tensor_parallel")
UNKNOWN_TEACHER = "assuming that algo.teacher is as large as the policy, since its size is unknown"
UNKNOWN_OPTIMIZER = "assuming AdamW's optimizer states, so the memory limit is not enforced"
UNKNOWN_LAYERS = "assuming Llama's activation sizes, so the memory limit is not enforced"
NAMES = {
    "optimizer": "optimizer states",
    "casts": "autocast's copies",
    "exchange": "exchange between ranks",
}


class Forecast(NamedTuple):
    """A run's estimated memory per device, and the values chosen for its `auto` settings.

    The memory is given by phase, such as training or sampling, and by part within each phase.
    """

    inputs: MemoryInputs
    tokens: int  # tokens per microbatch
    share: float | None  # vLLM's share of the device's memory
    rows: int | None  # responses that engine=transformers decodes at once
    training: dict[str, float]  # bytes by part
    sampling: dict[str, float]
    syncing: dict[str, float]
    planning: dict[str, float]
    available: float = 0  # bytes that the trainer leaves to the engine
    # bytes that the trainer offloads to host memory during generation
    offloaded: float = 0
    # The estimated decoding times with and without `offload_trainer`, and the transfer time. Set
    # only if the run fits into memory both ways and the two were compared.
    offload_times: OffloadTimes | None = None
    # The line that `plan=` (a dry run) prints about `auto`: which strategy and tensor parallelism
    # were chosen, and why.
    layout_line: str = ""

    @property
    def cache(self) -> float:
        """The bytes of vLLM's KV cache, summed over all GPUs of an engine."""
        engine = self.inputs.engine
        return engine.parallel * (self.sampling.get("engine", 0) - engine.weights - ENGINE_WORK)

    @property
    def largest(self) -> int:
        """The tokens in the largest microbatch, which may be a single long sequence."""
        return largest_microbatch(self.inputs, self.tokens)

    @property
    def phases(self) -> dict[str, float]:
        """The total bytes needed in each phase of the run, such as training or sampling."""
        return {name: sum(parts.values()) for name in PHASES if (parts := getattr(self, name))}


def largest_microbatch(inputs: MemoryInputs, tokens: int) -> int:
    """Returns the tokens in the largest microbatch if `tokens` is the limit per microbatch.

    A microbatch is never larger than an update, and never smaller than one sequence.
    """
    return int(max(min(tokens, inputs.update_tokens), inputs.unsplit))


def forecast_memory(inputs: MemoryInputs) -> Forecast:
    """Estimates a run's memory, and decides `offload_trainer=auto`.

    The trainer is offloaded if the run fits only that way. It is also offloaded if vLLM's larger
    cache saves clearly more time than moving the trainer costs, and the host has memory to spare.
    """
    if inputs.offload_trainer is not None or not inputs.can_offload:
        return forecast_phases(inputs, offloads=inputs.offload_trainer is True)
    resident = forecast_phases(inputs, offloads=False)
    offloaded = forecast_phases(inputs, offloads=True)
    if exceeding_phase(offloaded):
        return resident
    if exceeding_phase(resident):
        return offloaded
    if inputs.step is None or inputs.gpu is None:
        return resident
    times = OffloadTimes(
        resident=step_generation_seconds(resident, inputs.gpu),
        offloaded=step_generation_seconds(offloaded, inputs.gpu),
        moving=offloading_seconds(offloaded),
    )
    responses = inputs.queued + inputs.routes + inputs.masks
    taken = responses + formulas.host_average(inputs.shape, inputs.setting)
    offloads = times.is_clear_gain and offloaded.offloaded + taken <= inputs.spare_host
    return (offloaded if offloads else resident)._replace(offload_times=times)


def offloading_seconds(forecast: Forecast) -> float:
    """Returns the estimated seconds that `offload_trainer` adds to a rollout step."""
    engine = forecast.inputs.engine
    # A sharded trainer keeps its weights on the GPUs, and sends them to the engine from there.
    weights = engine.parallel * engine.weights if forecast.inputs.setting.sharding == "ddp" else 0
    return moving_seconds(forecast.offloaded, weights) if forecast.offloaded else 0


def step_generation_seconds(forecast: Forecast, gpu: Gpu) -> float:
    """Returns vLLM's estimated seconds in a typical rollout step, or 0 for another engine.

    They include the responses that the algorithm's `extend_rollouts` adds.
    """
    step = forecast.inputs.step
    added = forecast.inputs.added
    if step is None:
        return 0
    calls = [step]
    if added is not None and added.number:
        calls.append(step.continuations(added.number * step.responses, added.length * step.mean))
    return sum(generation_seconds(forecast, work, gpu) for work in calls)


def generation_seconds(forecast: Forecast, work: GenerationWork, gpu: Gpu) -> float:
    """Returns vLLM's estimated seconds of generation, given the KV cache size in `forecast`."""
    engine = forecast.inputs.engine
    return decoding_seconds(
        work,
        forecast.inputs.shape,
        gpu,
        devices=engine.parallel,
        cache=forecast.cache,
        rows=engine.max_num_seqs,
    )


def forecast_phases(inputs: MemoryInputs, offloads: bool) -> Forecast:
    """Estimates the memory of each phase of a run, choosing the largest `auto` values that fit."""
    inputs = resolve_recompute(inputs)
    shape = inputs.shape
    setting = inputs.setting
    engine = inputs.engine
    tokens = inputs.tokens or fitting_tokens(inputs)
    largest = largest_microbatch(inputs, tokens)
    train = formulas.training(shape, setting, inputs.activations, largest)
    rest = formulas.idle_bytes(shape, setting)
    parameter = sync_bytes(inputs)
    concurrent = 0 if engine.sleeps else sum(train.values()) - rest
    offloaded = formulas.offloaded_bytes(shape, setting) if offloads else 0
    resident = rest - offloaded + (engine.shared if offloads else 0)
    # With the weights offloaded, a weight sync can use the engine's working memory, which is idle
    # until the next prefill. `lent` is the number of bytes shared in this way, which must not be
    # counted twice.
    moves_weights = offloads and setting.sharding == "ddp"
    lent = min(engine.work, ENGINE_WORK, parameter) if moves_weights else 0
    available = tensor_bytes(inputs) - resident - (parameter - lent) - concurrent
    share = engine.share
    rows = engine.rows
    if engine.has_share:
        if share is None:
            share = engine.auto_share(available, inputs.total)
        size = share * inputs.total
    else:
        if rows is None and engine.row:
            room = available if engine.host is None else engine.host
            rows = max(1, min(MAX_ROWS, int((room - engine.fixed) // engine.row)))
        filled = min(rows or 0, inputs.responses)
        size = engine.fixed + filled * engine.row if engine.host is None else 0
    asleep = engine.asleep if engine.sleeps else size
    process = {"process": CONTEXT[setting.device]}
    if inputs.reward_model:
        process["reward model"] = inputs.reward_model
    if inputs.tower:
        process["vision tower"] = inputs.tower
    sampling = process | {"trainer": resident, "engine": size}
    syncing = sampling | {"engine": size - lent, "largest parameter": parameter}
    planning = {}
    if norms := norm_bytes(inputs, largest):
        planning = process | {"trainer": rest, "engine": asleep, "norms": norms}
    return Forecast(
        inputs=inputs,
        tokens=tokens,
        share=share,
        rows=rows or None,
        training=process | train | {"engine": asleep},
        sampling=sampling if size else {},
        syncing=syncing if size else {},
        planning=planning,
        available=available,
        offloaded=offloaded,
    )


def sync_bytes(inputs: MemoryInputs) -> float:
    """Returns the temporary bytes of a weight sync.

    It gathers each parameter to send it to the inference engine, so it needs room for the largest
    one. With vLLM it needs room for two copies of one layer instead, if those are larger.
    """
    return max(4.0 * inputs.shape.largest, inputs.engine.converted)


def norm_bytes(inputs: MemoryInputs, tokens: int) -> float:
    """Returns the bytes that the sampler's gradient norms need, with microbatches of `tokens`."""
    shape = inputs.shape
    setting = inputs.setting
    norm_of = inputs.norm_of
    if norm_of is None:
        return 0
    if norm_of != "head":
        return formulas.backward_norms(shape, setting, inputs.activations, inputs.longest, norm_of)
    layers = measure_activations(inputs.layers, setting, gradient=False)
    return formulas.planning(shape, setting, layers, tokens)


def usable_bytes(inputs: MemoryInputs) -> float:
    """Returns the bytes of a rank's device that a run can use."""
    slack = SLACK["cpu" if inputs.is_integrated else inputs.setting.device]
    return (1 - slack) * inputs.total


def tensor_bytes(inputs: MemoryInputs) -> float:
    beside = CONTEXT[inputs.setting.device] + inputs.reward_model + inputs.tower
    return usable_bytes(inputs) - beside


def resolve_recompute(inputs: MemoryInputs) -> MemoryInputs:
    """Turns `gradient_checkpointing=auto` off if the run does not need it.

    Checkpointing costs a quarter of an update's time, or a third with LoRA. It stays on if the
    engine never sleeps, because that engine needs the memory. With sharding, it also stays on in
    float32, if too little memory would stay free, or if it is faster.
    """
    setting = inputs.setting
    is_sharded = setting.sharding != "ddp"
    if not (inputs.auto_recompute and setting.recompute and inputs.engine.sleeps):
        return inputs
    if is_sharded and setting.compute_dtype == "float32":
        return inputs
    without = inputs._replace(
        setting=setting._replace(recompute=False), free_share=FREE_SHARE if is_sharded else 0
    )
    enough = ENOUGH_TOKENS_ON_ONE_GPU if setting.ranks == 1 else ENOUGH_TOKENS
    if not fits_training(without, largest_microbatch(inputs, inputs.tokens or enough)):
        return inputs
    # With sharding, the faster of the two options is chosen. Turning checkpointing off means
    # smaller microbatches, and each microbatch exchanges shards, which can cost more time than
    # checkpointing on a slow link.
    if is_sharded and inputs.gpu is not None:
        return min(without, inputs, key=token_seconds)
    return without


def token_seconds(inputs: MemoryInputs) -> float:
    """Returns the estimated training seconds per token, in the largest microbatches that fit."""
    assert inputs.gpu is not None
    tokens = largest_microbatch(inputs, inputs.tokens or fitting_tokens(inputs))
    return microbatch_seconds(inputs.shape, inputs.setting, inputs.gpu, tokens) / tokens


def fits_training(inputs: MemoryInputs, tokens: int) -> bool:
    """Returns whether microbatches of `tokens` tokens fit into memory."""
    engine = inputs.engine
    engine_bytes = engine.asleep
    # An engine that does not free its memory during training takes its configured size. If no size
    # is configured, its minimum is assumed.
    if not engine.sleeps:
        engine_bytes = engine.fixed + (engine.rows or 1) * engine.row if engine.host is None else 0
        if engine.share is not None:
            engine_bytes = engine.share * inputs.total
    parts = formulas.training(inputs.shape, inputs.setting, inputs.activations, tokens)
    free = 0 if inputs.setting.recompute else inputs.free_share * inputs.total
    slack = inputs.total - usable_bytes(inputs)
    return sum(parts.values()) <= tensor_bytes(inputs) - engine_bytes - max(0, free - slack)


def leaves_engine_share(inputs: MemoryInputs, tokens: int) -> bool:
    """Returns whether `gpu_memory_share=auto` suffices for an engine that stays awake, if any."""
    engine = inputs.engine
    if engine.sleeps or not engine.has_share or engine.share is not None:
        return True
    largest = largest_microbatch(inputs, tokens)
    parts = formulas.training(inputs.shape, inputs.setting, inputs.activations, largest)
    available = tensor_bytes(inputs) - sum(parts.values()) - sync_bytes(inputs)
    return engine.auto_share(available, inputs.total) * inputs.total >= engine.minimum


def fitting_tokens(inputs: MemoryInputs) -> int:
    """Returns the size, in tokens, of the largest microbatch that fits into memory.

    Sizes above `MAX_TOKENS`, or `WIDE_CPU_TOKENS` for a wide model on a CPU, are not tried. The
    result is never less than one sequence, even if that does not fit.
    """
    # Microbatch sizes are tried from the largest down. A larger microbatch does not always need
    # more memory, because logits are stored only up to a size limit.
    device = inputs.setting.device
    is_wide_on_cpu = device == "cpu" and inputs.shape.width >= MIN_WIDTH
    sizes = range(WIDE_CPU_TOKENS if is_wide_on_cpu else MAX_TOKENS[device], 0, -TOKENS_STEP)
    fitting = (x for x in sizes if fits_training(inputs, x) and leaves_engine_share(inputs, x))
    return max(inputs.unsplit, next(fitting, TOKENS_STEP))


def replace_auto(cfg: Node, values: Mapping[str, Any]) -> None:
    for key, value in values.items():
        if value is not None and value_at(cfg, key) == "auto":
            parent, _, name = key.rpartition(".")
            value_at(cfg, parent)[name] = value


def device_bytes(hardware: Hardware) -> float:
    """Returns the total memory of one rank's device, in bytes.

    That is the memory of the smallest GPU in use. On a CPU it is an equal share of the machine's
    memory, or of the cgroup's limit if that is lower.
    """
    devices = hardware.devices
    if hardware.on_gpu:
        gpus = hardware.device_ids or range(min(devices, torch.cuda.device_count()))
        return float(min(torch.cuda.get_device_properties(i).total_memory for i in gpus))
    return float(machine_bytes() // devices)


class DoesNotFit(UserError):
    """A run needs more memory than there is; `rlzoo.memory.fitting` finds what fits."""

    def __init__(self, forecast: Forecast, phase: str) -> None:
        super().__init__(
            f"{phase} does not fit in memory. Run with plan=true to find settings that fit."
        )
        self.forecast = forecast
        self.phase = phase


def check_memory(forecast: Forecast) -> None:
    """Raises a DoesNotFit if a run needs more memory than there is.

    A CPU run may need up to `SWAP` times the memory. Nothing is refused if the optimizer is
    unknown, or if the model's own layers could not be measured.
    """
    inputs = forecast.inputs
    if inputs.is_estimate or not inputs.activations.is_measured:
        return
    limit = usable_bytes(inputs) if inputs.setting.device == "cuda" else SWAP * inputs.total
    if (phase := exceeding_phase(forecast, limit)) is not None:
        raise DoesNotFit(forecast, phase)


def exceeding_phase(forecast: Forecast, limit: float | None = None) -> str | None:
    """Returns the first phase that needs more than `limit` bytes, or None if all fit.

    By default, the limit is the usable memory of the device. The result is "engine" if the engine's
    `gpu_memory_share` is too small.
    """
    share = forecast.share
    inputs = forecast.inputs
    limit = usable_bytes(inputs) if limit is None else limit
    for phase in PHASES:
        if forecast.phases.get(phase, 0) > limit:
            return phase
    is_small = share is not None and share * inputs.total < inputs.engine.minimum
    return "engine" if is_small else None


def gb(size: float) -> str:
    return f"{size / 1e9:.1f}"


def format_parts(sizes: Mapping[str, float]) -> str:
    parts = [(NAMES.get(name, name), size) for name, size in sizes.items() if size >= MIN_PART]
    return ", ".join(f"{name} {gb(size)}" for name, size in parts)


def offload_note(forecast: Forecast) -> str:
    """Returns a log note on how much of the trainer's memory is offloaded.

    If the trainer is offloaded to save time, the note also gives the estimated times.
    """
    part = "trainer" if forecast.inputs.setting.sharding == "ddp" else "optimizer"
    note = (
        f"During generation, {gb(forecast.offloaded)} GB of {part} state is offloaded from each GPU"
        " to CPU memory (offload_trainer)."
    )
    times = forecast.offload_times
    return note if times is None else f"{note} {offload_times_note(times)}"


def offload_times_note(times: OffloadTimes) -> str:
    return (
        f"Estimated decoding time per rollout step: {times.resident:,.0f} s with the trainer on the"
        f" GPU, or {times.offloaded:,.0f} s with it offloaded, plus {times.moving:,.0f} s for"
        " offloading."
    )


def queue_note(inputs: MemoryInputs) -> str:
    """Returns a log note on the host memory that queued responses take, or "".

    The note is left out if that memory is negligible.
    """
    if inputs.queued < MIN_PART:
        return ""
    return (
        f"Queued responses for later rollout steps use up to {gb(inputs.queued)} GB of CPU memory"
        " per process (max_staleness), not counting episodes in progress."
    )


def routes_note(inputs: MemoryInputs) -> str:
    """Returns a log note on the host memory that routes take, or "" if it is negligible."""
    if inputs.routes < MIN_PART:
        return ""
    return (
        f"The engine's expert routes use up to {gb(inputs.routes)} GB of CPU memory per process"
        " (algo.routing_replay)."
    )


def average_note(inputs: MemoryInputs) -> str:
    """Returns a log note on the host memory that an EMA teacher takes, or "" if negligible."""
    size = formulas.host_average(inputs.shape, inputs.setting)
    if size < MIN_PART:
        return ""
    return (
        f"The averaged (EMA) teacher also uses up to {gb(size)} GB of CPU memory on rank 0, and"
        " adds the same amount to each checkpoint (algo.reference)."
    )


def quantization_note(inputs: MemoryInputs) -> str:
    """Returns a log note if quantization saves less memory than a user may expect, else ""."""
    if inputs.dequantized_from is not None:
        size = inputs.setting.bytes_per_weight * inputs.shape.parameters
        note = (
            f"The model's {inputs.dequantized_from} weights are dequantized, and the estimate uses"
            " their dequantized size"
        )
        if inputs.setting.sharding in ("fsdp", "zero3"):
            return f"{note}."
        return f"{note}: each process first loads {gb(size)} GB into CPU memory."
    engine = inputs.engine
    is_whole = engine.parallel * engine.weights >= 2 * inputs.shape.parameters
    if not (inputs.setting.quantized and is_whole):
        return ""
    return (
        "Only the trainer's model is quantized to 4 bits. The engine keeps an unquantized copy"
        f" ({gb(engine.weights)} GB), which engine=transformers avoids."
    )


def assumptions(inputs: MemoryInputs) -> list[str]:
    """Lists the assumptions that the memory estimate makes about unknown sizes."""
    applies = {
        UNKNOWN_OPTIMIZER: inputs.is_estimate,
        UNKNOWN_LAYERS: not inputs.activations.is_measured,
        UNKNOWN_TEACHER: bool(inputs.unknown_teachers),
    }
    return [text for text, is_assumed in applies.items() if is_assumed]


def forecast_line(forecast: Forecast) -> str:
    """Formats the memory estimate as one line for the log."""
    inputs = forecast.inputs
    phases = forecast.phases
    device = "GPU" if inputs.setting.device == "cuda" else "process"
    size = f"microbatches of {forecast.tokens:,} tokens"
    if forecast.largest > forecast.tokens:
        size += f", up to {forecast.largest:,} for sequences that can't be split"
    size = "; ".join([size, *assumptions(inputs)])
    texts = [
        f"Estimated memory use per {device} with {gb(inputs.total)} GB: training"
        f" {gb(phases['training'])} ({format_parts(forecast.training)}; {size})"
    ]
    if "sampling" in phases:
        share = "" if forecast.share is None else f"; engine.gpu_memory_share={forecast.share:g}"
        share = share if forecast.rows is None else f"; {forecast.rows:,} rows per batch"
        texts.append(
            f"sampling {gb(phases['sampling'])} ({format_parts(forecast.sampling)}{share})"
        )
        texts.append(f"a weight sync {gb(phases['syncing'])}")
    if "planning" in phases:
        texts.append(f"rollout allocation {gb(phases['planning'])}")
    offloading = offload_note(forecast) if forecast.offloaded else ""
    host_notes = (queue_note, routes_note, average_note, quantization_note)
    notes = [offloading, *(note(inputs) for note in host_notes)]
    return " ".join(filter(None, [", ".join(texts) + ".", *notes]))


def write_forecast(
    forecast: Forecast, run_dir: Path, measured: Mapping[str, float] | None = None
) -> None:
    """Writes the memory estimate to `forecast.json`, with the measured memory use if given."""
    content = {
        "device": forecast.inputs.setting.device,
        "bytes_of_a_device": forecast.inputs.total,
        "tokens_per_microbatch": forecast.tokens,
        "gpu_memory_share": forecast.share,
        "max_rows": forecast.rows,
        "offloaded_bytes": forecast.offloaded,
        "on_paper": {name: getattr(forecast, name) for name in forecast.phases},
        "measured": measured,
    }
    write_json(reserve(run_dir, FILE), content)


def measured_line(forecast: Forecast, measured: Mapping[str, float]) -> str:
    """Returns a log line that compares the first rollout step's memory with the estimate.

    On a CPU, a process returns no memory to the system, so the peak of a phase includes that of
    earlier phases. Only the phase with the largest forecast is compared there.
    """
    phases = {name: size for name, size in forecast.phases.items() if name in measured}
    kind = "tensors on the GPU with the highest usage"
    if forecast.inputs.setting.device == "cpu":
        kind = "resident memory of the largest process"
        phases = dict(sorted(phases.items(), key=lambda item: -item[1])[:1])
    texts = [f"{name} {gb(measured[name])} ({gb(size)} estimated)" for name, size in phases.items()]
    sizes = ", ".join(texts).replace("planning", "rollout allocation")
    return f"Measured memory use in the first step, in GB ({kind}): {sizes}."
