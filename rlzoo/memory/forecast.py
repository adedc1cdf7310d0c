"""Forecasts the device memory of a run before it starts; see formulas.py and activations.py.

The forecast replaces `auto` in `algo.tokens_per_microbatch`, `engine.gpu_memory_share`,
`engine.max_rows` and `model.gradient_checkpointing`, decides `offload_trainer=auto`, and refuses a
run that does not fit.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch

from rlzoo.errors import UserError, write_json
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
from rlzoo.models.flops import Gpu
from rlzoo.utils.own_files import reserve
from rlzoo.utils.targets import Node
from rlzoo.utils.values import value_at

FILE = "forecast.json"
MAX_TOKENS = {"cuda": 65_536, "cpu": 16_384}  # of a microbatch; larger ones are not faster
WIDE_CPU_TOKENS = 2_048  # the same for a wide model on a CPU, whose caches favour small ones
ENOUGH_TOKENS = 8_192  # of a microbatch that keeps a GPU busy
# A sharded trainer needs no gradient checkpointing if this share of the memory stays free without
# it. Its ranks cannot repeat a pass that has run out of memory.
FREE_SHARE = 0.2
TOKENS_STEP = 1_024  # an automatic microbatch is a multiple of this
MAX_ROWS = 1_024  # that engine=transformers decodes at once; more are not faster
MIN_PART = 5e7  # bytes; smaller parts are not printed
SWAP = 1.5  # times a machine's memory above which a CPU run is refused; below it may swap
PHASES = ("training", "sampling", "syncing", "planning")
TENSOR_PARALLEL = ("engine.tensor_parallel", "engine.vllm.tensor_parallel")
UNKNOWN_TEACHER = "algo.teacher as large as the policy, since its size is unknown"
UNKNOWN_OPTIMIZER = "optimizer states as if AdamW's, so nothing is refused"
UNKNOWN_LAYERS = "activations as if Llama's, since its layers need data, so nothing is refused"
NAMES = {
    "optimizer": "optimizer states",
    "casts": "autocast's copies",
    "exchange": "exchange between ranks",
}


class Forecast(NamedTuple):
    """Memory of a rank's device by phase and part, with the values for `auto`."""

    inputs: MemoryInputs
    tokens: int  # of a microbatch
    share: float | None  # of the device, for vLLM
    rows: int | None  # that engine=transformers decodes at once
    training: dict[str, float]  # bytes by part
    sampling: dict[str, float]
    syncing: dict[str, float]
    planning: dict[str, float]
    available: float = 0  # bytes that the trainer leaves to the engine
    offloaded: float = 0  # bytes of the trainer in host memory during generation
    offload_times: OffloadTimes | None = None  # if the run fits either way, and they were compared
    layout_line: str = ""  # For `plan=`: what `auto` has chosen, and why.

    @property
    def cache(self) -> float:
        """Bytes of vLLM's cache, over all GPUs of an engine."""
        engine = self.inputs.engine
        return engine.parallel * (self.sampling.get("engine", 0) - engine.weights - ENGINE_WORK)

    @property
    def largest(self) -> int:
        """Tokens of the largest microbatch, which may be a single long sequence."""
        return largest_microbatch(self.inputs, self.tokens)

    @property
    def phases(self) -> dict[str, float]:
        """Bytes of each phase that the run has."""
        return {name: sum(parts.values()) for name in PHASES if (parts := getattr(self, name))}


def largest_microbatch(inputs: MemoryInputs, tokens: int) -> int:
    """Its tokens, if microbatches may have `tokens`: no more than an update has, and at least those
    of a sequence."""
    return int(max(min(tokens, inputs.update_tokens), inputs.unsplit))


def forecast_memory(inputs: MemoryInputs) -> Forecast:
    """Forecasts a run. `offload_trainer=auto` is on if the run fits only with it, or if vLLM's
    larger cache saves clearly more time than moving the trainer costs."""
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
        resident=generation_seconds(resident, inputs.step, inputs.gpu),
        offloaded=generation_seconds(offloaded, inputs.step, inputs.gpu),
        moving=offloading_seconds(offloaded),
    )
    taken = inputs.queued + formulas.host_average(inputs.shape, inputs.setting)
    offloads = times.is_clear_gain and offloaded.offloaded + taken <= inputs.spare_host
    return (offloaded if offloads else resident)._replace(offload_times=times)


def offloading_seconds(forecast: Forecast) -> float:
    """Returns the estimated seconds of a rollout step that `offload_trainer` costs."""
    engine = forecast.inputs.engine
    weights = engine.parallel * engine.weights
    return moving_seconds(forecast.offloaded, weights) if forecast.offloaded else 0


def generation_seconds(forecast: Forecast, work: GenerationWork, gpu: Gpu) -> float:
    """Estimated seconds of vLLM, with the cache that a forecast gives it."""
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
    """Forecasts each phase of a run; `auto` becomes the largest value that fits."""
    inputs = resolve_recompute(inputs)
    shape = inputs.shape
    setting = inputs.setting
    engine = inputs.engine
    tokens = inputs.tokens or fitting_tokens(inputs)
    largest = largest_microbatch(inputs, tokens)
    train = formulas.training(shape, setting, inputs.activations, largest)
    rest = formulas.idle_bytes(shape, setting)
    parameter = max(4.0 * shape.largest, engine.converted)  # gathered to be sent to the engine
    concurrent = 0 if engine.sleeps else sum(train.values()) - rest
    offloaded = formulas.offloaded_bytes(shape, setting) if offloads else 0
    resident = rest - offloaded + (engine.shared if offloads else 0)
    # Weights from host memory pass through the memory that a prefill needs later.
    lent = min(engine.work, ENGINE_WORK, parameter) if offloads else 0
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
    if inputs.has_norms:
        layers = measure_activations(inputs.layers, setting, gradient=False)
        norms = formulas.planning(shape, setting, layers, largest)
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


def usable_bytes(inputs: MemoryInputs) -> float:
    """Bytes of a rank's device that a run can use."""
    slack = SLACK["cpu" if inputs.is_integrated else inputs.setting.device]
    return (1 - slack) * inputs.total


def tensor_bytes(inputs: MemoryInputs) -> float:
    beside = CONTEXT[inputs.setting.device] + inputs.reward_model + inputs.tower
    return usable_bytes(inputs) - beside


def resolve_recompute(inputs: MemoryInputs) -> MemoryInputs:
    """Turns `gradient_checkpointing=auto` off where a run needs none, since it costs a quarter of
    an update. It stays on beside an engine that never sleeps, which needs the memory."""
    setting = inputs.setting
    is_sharded = setting.sharding != "ddp"
    if not (inputs.auto_recompute and setting.recompute and inputs.engine.sleeps):
        return inputs
    if is_sharded and setting.compute_dtype == "float32":
        return inputs
    without = inputs._replace(
        setting=setting._replace(recompute=False), free_share=FREE_SHARE if is_sharded else 0
    )
    if not fits_training(without, largest_microbatch(inputs, inputs.tokens or ENOUGH_TOKENS)):
        return inputs
    # Shards are exchanged for each microbatch, so over a slow link smaller ones can cost more.
    if is_sharded and inputs.gpu is not None:
        return min(without, inputs, key=token_seconds)
    return without


def token_seconds(inputs: MemoryInputs) -> float:
    """Returns the estimated seconds to train on a token, in the largest microbatches that fit."""
    assert inputs.gpu is not None
    tokens = largest_microbatch(inputs, inputs.tokens or fitting_tokens(inputs))
    return microbatch_seconds(inputs.shape, inputs.setting, inputs.gpu, tokens) / tokens


def fits_training(inputs: MemoryInputs, tokens: int) -> bool:
    """Whether microbatches of so many tokens fit."""
    engine = inputs.engine
    engine_bytes = engine.asleep
    if not engine.sleeps:  # the configured size, or the minimum
        engine_bytes = engine.fixed + (engine.rows or 1) * engine.row if engine.host is None else 0
        if engine.share is not None:
            engine_bytes = engine.share * inputs.total
    parts = formulas.training(inputs.shape, inputs.setting, inputs.activations, tokens)
    free = 0 if inputs.setting.recompute else inputs.free_share * inputs.total
    slack = inputs.total - usable_bytes(inputs)
    return sum(parts.values()) <= tensor_bytes(inputs) - engine_bytes - max(0, free - slack)


def fitting_tokens(inputs: MemoryInputs) -> int:
    """The largest microbatch that fits, but never smaller than a sequence."""
    # Memory does not always grow with the tokens, since logits are kept up to some number of them.
    device = inputs.setting.device
    is_wide_on_cpu = device == "cpu" and inputs.shape.width >= MIN_WIDTH
    sizes = range(WIDE_CPU_TOKENS if is_wide_on_cpu else MAX_TOKENS[device], 0, -TOKENS_STEP)
    fitting = (tokens for tokens in sizes if fits_training(inputs, tokens))
    return max(inputs.unsplit, next(fitting, TOKENS_STEP))


def replace_auto(cfg: Node, values: Mapping[str, Any]) -> None:
    for key, value in values.items():
        if value is not None and value_at(cfg, key) == "auto":
            parent, _, name = key.rpartition(".")
            value_at(cfg, parent)[name] = value


def device_bytes(hardware: Hardware) -> float:
    """Bytes of a rank's device: a GPU, or an equal part of the machine's memory."""
    devices = hardware.devices
    if hardware.on_gpu:
        gpus = range(min(devices, torch.cuda.device_count()))
        return float(min(torch.cuda.get_device_properties(i).total_memory for i in gpus))
    return float(machine_bytes() // devices)


class DoesNotFit(UserError):
    """A run needs more memory than there is; `rlzoo.memory.fitting` finds what fits."""

    def __init__(self, forecast: Forecast, phase: str) -> None:
        super().__init__(f"{phase} does not fit into memory. plan=true names settings that fit.")
        self.forecast = forecast
        self.phase = phase


def check_memory(forecast: Forecast) -> None:
    """Raises a DoesNotFit if a run needs more memory than there is."""
    inputs = forecast.inputs
    if inputs.is_estimate or not inputs.activations.is_measured:
        return
    limit = usable_bytes(inputs) if inputs.setting.device == "cuda" else SWAP * inputs.total
    if (phase := exceeding_phase(forecast, limit)) is not None:
        raise DoesNotFit(forecast, phase)


def check_host_memory(forecast: Forecast, hardware: Hardware) -> None:
    """Raises a UserError if the machine cannot hold the offloaded trainers of its ranks."""
    needed = hardware.devices * forecast.offloaded
    if needed and needed > machine_bytes():
        raise UserError(
            f"The engine needs the GPU's memory, so the trainer moves {gb(needed)} GB to host"
            f" memory (offload_trainer), but this machine has {gb(machine_bytes())}. Use a machine"
            " with more memory, a smaller model, or strategy=fsdp on several GPUs."
        )


def exceeding_phase(forecast: Forecast, limit: float | None = None) -> str | None:
    """The first phase that needs more than `limit` bytes, by default what the device has to spare;
    "engine" if its share is too small."""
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
    """What an offloaded trainer needs, and the time that it saves if that is the reason."""
    note = (
        f"While the engine generates, {gb(forecast.offloaded)} GB of the trainer move from each GPU"
        " to host memory (offload_trainer)."
    )
    times = forecast.offload_times
    return note if times is None else f"{note} {offload_times_note(times)}"


def offload_times_note(times: OffloadTimes) -> str:
    return (
        f"Decoding takes an estimated {times.resident:,.0f} s a rollout step beside the trainer,"
        f" and {times.offloaded:,.0f} s without it; moving it takes {times.moving:,.0f} s."
    )


def queue_note(inputs: MemoryInputs) -> str:
    """A sentence if the responses to later rollout steps take memory worth naming; else empty."""
    if inputs.queued < MIN_PART:
        return ""
    return (
        f"Responses to later rollout steps take up to {gb(inputs.queued)} GB of host memory in each"
        " process (max_staleness), without what running episodes hold."
    )


def average_note(inputs: MemoryInputs) -> str:
    """A sentence if an averaged teacher takes host memory worth naming; else empty."""
    size = formulas.host_average(inputs.shape, inputs.setting)
    if size < MIN_PART:
        return ""
    return (
        f"The averaged teacher also takes up to {gb(size)} GB of host memory in the first process,"
        " and as much in each checkpoint (algo.reference)."
    )


def quantization_note(inputs: MemoryInputs) -> str:
    """A sentence if the engine gains nothing from a trainer in 4 bits; else empty."""
    engine = inputs.engine
    is_whole = engine.parallel * engine.weights >= 2 * inputs.shape.parameters
    if not (inputs.setting.quantized and is_whole):
        return ""
    return (
        f"Only the trainer has 4 bits: the engine's copy stays whole, {gb(engine.weights)} GB."
        " engine=transformers needs no copy."
    )


def assumptions(inputs: MemoryInputs) -> list[str]:
    """What a forecast assumes in place of what it does not know."""
    applies = {
        UNKNOWN_OPTIMIZER: inputs.is_estimate,
        UNKNOWN_LAYERS: not inputs.activations.is_measured,
        UNKNOWN_TEACHER: bool(inputs.unknown_teachers),
    }
    return [text for text, is_assumed in applies.items() if is_assumed]


def forecast_line(forecast: Forecast) -> str:
    """The forecast in one line for the log."""
    inputs = forecast.inputs
    phases = forecast.phases
    device = "GPU" if inputs.setting.device == "cuda" else "process"
    size = f"microbatches of {forecast.tokens:,} tokens"
    if forecast.largest > forecast.tokens:
        size += f", up to {forecast.largest:,} where one is never split"
    size = "; ".join([size, *assumptions(inputs)])
    texts = [
        f"Estimated memory of a {device} with {gb(inputs.total)} GB: training"
        f" {gb(phases['training'])} ({format_parts(forecast.training)}; {size})"
    ]
    if "sampling" in phases:
        share = "" if forecast.share is None else f"; engine.gpu_memory_share={forecast.share:g}"
        share = share if forecast.rows is None else f"; {forecast.rows:,} rows at once"
        texts.append(
            f"sampling {gb(phases['sampling'])} ({format_parts(forecast.sampling)}{share})"
        )
        texts.append(f"a weight sync {gb(phases['syncing'])}")
    if "planning" in phases:
        texts.append(f"setting budgets {gb(phases['planning'])}")
    offloading = offload_note(forecast) if forecast.offloaded else ""
    notes = [offloading, queue_note(inputs), average_note(inputs), quantization_note(inputs)]
    return " ".join(filter(None, [", ".join(texts) + ".", *notes]))


def write_forecast(
    forecast: Forecast, run_dir: Path, measured: Mapping[str, float] | None = None
) -> None:
    """Writes `forecast.json`: bytes by phase and part, and the measured ones once they exist."""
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
    """Compares the memory of the first rollout step with the forecast, in one line.

    A process returns no memory to the system. On a CPU the peak of a phase includes that of earlier
    phases, so only the phase with the largest forecast is compared.
    """
    phases = {name: size for name, size in forecast.phases.items() if name in measured}
    kind = "tensors on the fullest GPU"
    if forecast.inputs.setting.device == "cpu":
        kind = "resident memory of the largest process"
        phases = dict(sorted(phases.items(), key=lambda item: -item[1])[:1])
    texts = [f"{name} {gb(measured[name])} ({gb(size)} estimated)" for name, size in phases.items()]
    sizes = ", ".join(texts).replace("planning", "setting budgets")
    return f"Memory of the first step, GB, measured ({kind}): {sizes}."
