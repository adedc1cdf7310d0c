"""`plan=true`: estimates a run's memory, responses and hours without loading weights.

A plan begins with its answer: whether the run fits, its layout, its hours as a range, its sampler
and its disk space.

The length of responses is unknown in advance, so tokens and hours are given for three mean lengths.
A run that does not fit into memory is still estimated, and the plan names settings that would fit.
A run that would be refused at its start is estimated too (see `rlzoo.cli.plan_checks`). On several
GPUs, the plan also compares layouts, which are ways to distribute the run over the GPUs.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import torch
from omegaconf import DictConfig
from transformers import PreTrainedModel

from rlzoo.cli.estimates import read_config
from rlzoo.cli.plan_checks import PlanChecks, require_job_size
from rlzoo.cli.plan_data import has_local_data, num_training_prompts
from rlzoo.cli.plan_disk import disk_answer, disk_space
from rlzoo.cli.plan_hours import HoursEstimate, wall_clock_hours
from rlzoo.cli.plan_layouts import LayoutHours, layout_answer, layout_rows, link_note, rank_layouts
from rlzoo.cli.plan_tables import format_hours, memory_rows, table, work_rows
from rlzoo.cli.plan_work import Work, count_work, uncounted_validations
from rlzoo.cli.server_plan import plan_servers, server_notes
from rlzoo.config.assembly.build_inputs import Assumptions, Given
from rlzoo.config.assembly.images import resolve_image_columns, resolve_images
from rlzoo.config.assembly.memory import estimate_layouts
from rlzoo.config.assembly.resolve import Resolved, resolve
from rlzoo.config.assembly.run_config import class_name
from rlzoo.config.assembly.sizes import count_prompts, measure_data
from rlzoo.config.placeholders import automatic_passes, automatic_sizes, is_supervised
from rlzoo.data.sizes import DataSize
from rlzoo.engines.auto import why_not_vllm
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.learning.traits import updates_per_step
from rlzoo.logs.limits import AddedResponses
from rlzoo.logs.machine import machine_bytes
from rlzoo.memory.fitting import explain
from rlzoo.memory.forecast import (
    UNKNOWN_TEACHER,
    DoesNotFit,
    Forecast,
    assumptions,
    average_note,
    exceeding_phase,
    gb,
    offload_note,
    offload_times_note,
    quantization_note,
    queue_note,
    routes_note,
)
from rlzoo.memory.host import host_memory_error, host_note
from rlzoo.memory.loading import joining_note, loading_note
from rlzoo.memory.offload import CannotOffload
from rlzoo.memory.speed import GenerationWork, float32_experts_factor, responses_at_once
from rlzoo.memory.workload import on_gpu
from rlzoo.models import gpu_specs
from rlzoo.models.images import takes_images
from rlzoo.models.loading import longest_sequence
from rlzoo.models.paths import model_directory
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.step_sizes import largest_step

# `plan=true` makes one estimate for each of these mean response lengths, given as fractions of the
# maximum response length.
MEAN_LENGTHS = (0.25, 0.5, 1.0)
# `plan=true` assumes this GPU for a GPU run if this machine has none.
DEFAULT_GPU = "h100"
# When `plan=` estimates a run for another machine, it assumes the host memory of a DGX H100.
HOST_BYTES = 2e12


class Plan(NamedTuple):
    memory: Forecast
    gpu: gpu_specs.Gpu | None
    # The run's counts of steps and responses, one entry for each assumed mean response length.
    # Empty if the run generates no responses.
    work: list[Work]
    # The estimated hours of each phase of the run, one dict per assumed mean response length. The
    # dicts are empty on a CPU, on a GPU of unknown speed, or if the run does not fit into memory.
    hours: list[dict[str, float]]
    # The number of passes over the data after which the run ends. It is set only if the data set's
    # size is unknown, and is 0 otherwise.
    passes: int = 0
    # An estimate of the extra responses that the algorithm's `extend_rollouts` hook generates, or
    # None if the algorithm gives no estimate.
    added: AddedResponses | None = None
    # The error messages that would stop the run at start-up. `PlanChecks` collects them.
    refusals: Sequence[str] = ()
    lacks_host_memory: bool = False  # whether one of the refusals is about host memory
    unchecked: Sequence[str] = ()
    # The GPU layouts (ways to distribute the run over GPUs) that fit into memory, fastest first.
    # Their hours are estimated for the median of the assumed response lengths.
    layouts: Sequence[LayoutHours] = ()
    # The validation sets that the figures leave out, because their size is unknown.
    uncounted: Sequence[str] = ()
    # The sampler may generate up to this many times the responses that the figures count.
    oversampling: int = 1
    # The most responses in a rollout step if the sampler varies their number, and None otherwise.
    largest_step: int | None = None

    @property
    def middle_hours(self) -> float | None:
        """The run's estimated hours at the median of the assumed response lengths, or None."""
        if not self.hours or not self.hours[0]:
            return None
        middle = len(self.hours) // 2
        return wall_clock_hours(self.hours[middle], self.work[middle].overlap)


def plan_run(cfg: DictConfig, mean_lengths: Sequence[float] = MEAN_LENGTHS) -> Plan:
    """Estimates a run's memory, steps, responses and hours from already checked settings.

    Args:
        mean_lengths: the mean response lengths to assume, as ascending shares of the maximum
            response length.

    Raises:
        UserError: the model's configuration is missing, a GPU is named for a run on a CPU, or the
            size of a SLURM job is unknown.
    """
    require_job_size(cfg)
    trust = cfg.model.trust_remote_code
    config = read_config(cfg.model.path, trust)
    if has_local_data(cfg):
        resolve_image_columns(cfg, config)
        # `PlanChecks` reports files that cannot be read.
        with suppress(UserError):
            resolve_images(cfg, Given(), config)
    assumed = assume_machine(cfg)
    passes = 0 if assumed.data_size else automatic_passes(cfg)
    model = empty_model(config, trust)
    automatic = automatic_sizes(cfg)
    refusals = []
    try:
        resolved = resolve(cfg, assumptions=assumed)
    except CannotOffload as error:
        refusals.append(str(error))
        cfg.datamodule.offload_trainer = "auto"
        resolved = resolve(cfg, assumptions=assumed)
    checks = PlanChecks(resolved, model, assumed.has_vllm, automatic)
    checks.run()
    if takes_images(config) and cfg.model.get("images") == "auto" and not has_local_data(cfg):
        checks.unchecked.append("whether the data has images (model.images=true counts them)")
    refusals += checks.refusals
    plan = estimate(resolved, model, assumed, mean_lengths)
    if shortage := host_memory_error(resolved.forecast, assumed.host_bytes):
        refusals.append(shortage)
        plan = plan._replace(lacks_host_memory=True)
    return plan._replace(passes=passes, refusals=refusals, unchecked=checks.unchecked)


def assume_machine(cfg: DictConfig) -> Assumptions:
    """Returns the hardware and installed packages that the `plan=` estimate assumes.

    `plan=true` uses this machine. For a named GPU, or a GPU run on a machine without one, the plan
    assumes another machine on which all optional packages are installed.
    """
    gpu = planned_gpu(cfg)
    size = local_data(cfg) if has_local_data(cfg) else declared_data(cfg)
    if gpu is not None and not (cfg.plan is True and torch.cuda.is_available()):
        # `gpu.peak` is None for a GPU without bfloat16. On such a GPU, engine=auto chooses
        # transformers and not vLLM.
        has_vllm = gpu.peak is not None
        return Assumptions(gpu.memory, has_vllm, read_config, size, gpu, HOST_BYTES)
    return Assumptions(
        device_bytes=machine_bytes() / cfg.trainer.devices if gpu is None else gpu.memory,
        has_vllm=why_not_vllm(cfg.trainer.accelerator) is None,
        read_config=read_config,
        data_size=size,
        gpu=gpu,
        host_bytes=machine_bytes(),
        has_deepspeed=find_spec("deepspeed") is not None,
    )


def estimate(
    resolved: Resolved,
    model: PreTrainedModel,
    assumed: Assumptions,
    mean_lengths: Sequence[float],
) -> Plan:
    """Estimates a run's steps, responses and hours, and the hours of other GPU layouts."""
    cfg = resolved.settings
    size = resolved.data_size
    forecast = resolved.forecast
    gpu = assumed.gpu
    algo = resolved.algo
    shares = () if is_supervised(cfg) or cfg.replay else mean_lengths
    longest = cfg.datamodule.get("max_response_tokens")
    validated = size and size.validated
    added = algo.estimate_added()
    updates = updates_per_step(algo)
    context = longest_sequence(model.config)
    sampler = resolved.sampler or Sampler()
    work = [
        count_work(cfg, share * longest, validated, updates, added, context, sampler=sampler)
        for share in shares
    ]
    plan = Plan(
        memory=forecast,
        gpu=gpu,
        work=work,
        hours=[{} for _ in work],
        added=added,
        uncounted=uncounted_validations(cfg, validated) if work else (),
        oversampling=max(sampler.max_oversampling, sampler.max_rounds if sampler.replaces else 1),
    )
    if work and sampler.max_step_ratio is not None:
        plan = plan._replace(largest_step=largest_step(sampler, cfg.datamodule.responses_per_step))
    if gpu is None or gpu.peak is None or not work:
        return plan
    hours = HoursEstimate(cfg, algo, model, gpu, cfg.datamodule.partial_rollout_tokens)
    others = estimate_layouts(cfg, Given(resolved.algo, sampler=sampler), assumed)
    plan = plan._replace(layouts=rank_layouts(hours, others, work[len(work) // 2]))
    if exceeding_phase(forecast):
        return plan
    return plan._replace(hours=[hours.by_phase(forecast, x) for x in work])


def declared_data(cfg: DictConfig) -> DataSize | None:
    """Returns the size of data that is generated or on the hub, or None if it is unknown."""
    prompts = None if is_supervised(cfg) else num_training_prompts(cfg)
    return DataSize(prompts) if prompts else None


def local_data(cfg: DictConfig) -> DataSize | None:
    """Returns the size of data on this machine, or None if its files cannot be read.

    `PlanChecks` reports such files.
    """
    size = None
    with suppress(UserError):
        size = count_prompts(cfg)
        if Path(model_directory(cfg.model.path)).is_dir():
            size = measure_data(cfg)._replace(validated=size.validated)
    return size


def planned_gpu(cfg: DictConfig) -> gpu_specs.Gpu | None:
    """Returns the GPU that `plan=` names, or this machine's GPU; None for a run on a CPU.

    For a GPU run on a machine without a GPU, `plan=true` uses DEFAULT_GPU.
    """
    if not on_gpu(cfg):
        if cfg.plan is True:
            return None
        raise UserError(
            f"plan={cfg.plan} specifies a GPU, but trainer.accelerator={cfg.trainer.accelerator}. "
            "Add trainer=gpu, or use plan=true."
        )
    if cfg.plan is True and torch.cuda.is_available():
        device = torch.cuda.get_device_properties(0)
        return gpu_specs.installed_gpu(float(device.total_memory), range(cfg.trainer.devices))
    return gpu_specs.GPUS[DEFAULT_GPU if cfg.plan is True else cfg.plan]


def plan_lines(cfg: DictConfig) -> Iterator[str]:
    """Yields the lines that `plan=` prints."""
    plan = plan_run(cfg)
    devices = cfg.trainer.devices * cfg.trainer.num_nodes
    device = "CPU process" if plan.gpu is None else f"{plan.gpu.name} ({gb(plan.gpu.memory)} GB)"
    yield (f"Estimates for {cfg.model.path} on {devices} x {device}. No weights are loaded.")
    yield from answer(cfg, plan)
    total = f"hours {scope(cfg, plan)}" if scope(cfg, plan) else "total hours"
    for rows in (work_rows(plan.work, plan.hours, total), memory_rows(plan.memory)):
        yield from ("", *table(list(rows)))
    if len(plan.layouts) > 1 and plan.middle_hours:
        yield from ("", *table(list(layout_rows(plan.layouts, plan.memory, plan.middle_hours))))
    yield ""
    yield from notes(plan)


def answer(cfg: DictConfig, plan: Plan) -> Iterator[str]:
    """Yields the first lines of a plan: whether the run fits, and what it needs."""
    forecast = plan.memory
    phase = exceeding_phase(forecast)
    servers = plan_servers(cfg, forecast.inputs, plan.gpu)
    for refusal in plan.refusals:
        yield f"The run would fail at startup: {refusal}"
    fits = "There would be enough memory." if plan.refusals else "It fits."
    fits = "There would be enough GPU memory." if plan.lacks_host_memory else fits
    fits = fits if servers is None or servers.fits else "The trainer fits."
    yield fits if phase is None else explain(DoesNotFit(forecast, phase))
    yield from layout_answer(plan.layouts, forecast, plan.middle_hours)
    yield from server_notes(cfg, servers)
    if not plan.work:
        yield (
            "The run doesn't generate responses, so response counts and training time are not "
            "estimated."
        )
        yield disk_answer(disk_space(cfg, forecast.inputs, None))
        return
    if phase is None:
        yield hours_answer(cfg, plan)
    yield end_answer(cfg, plan)
    yield sampler_answer(cfg, plan)
    yield disk_answer(disk_space(cfg, forecast.inputs, plan.work[len(plan.work) // 2]))


def hours_answer(cfg: DictConfig, plan: Plan) -> str:
    """Returns the run's hours at the middle response length, or why there is no estimate."""
    if plan.gpu is None:
        return "Training time is not estimated on a CPU. Measure it with limits.max_seconds=60."
    if not plan.hours[0]:
        return (
            f"Training time is not estimated because the bfloat16 throughput of {plan.gpu.name} "
            "is unknown."
        )
    middle = len(plan.work) // 2
    work = plan.work[middle]
    hours = f"{format_hours(plan.hours[middle], work.overlap)} hours {scope(cfg, plan)}".strip()
    text = f"Expect {hours}, assuming a mean response length of {work.mean:,.0f} tokens."
    if work.overlap and "generation" in plan.hours[middle]:
        text += (
            " The servers generate during training, so this is the slower of the two, plus what"
            " can't overlap, such as validation and weight syncs."
        )
    return text


def sampler_answer(cfg: DictConfig, plan: Plan) -> str:
    text = f"The sampler is {class_name(cfg.sampler)}."
    if plan.largest_step is None:
        return text
    return (
        f"{text} Its steps vary in size, up to {plan.largest_step:,} responses. The numbers of"
        " steps and updates assume an average of"
        f" responses_per_step={cfg.datamodule.responses_per_step}."
    )


def scope(cfg: DictConfig, plan: Plan) -> str:
    """Returns what the hours cover, such as "per 1,024 prompts", or "" for the whole run."""
    if not plan.work:
        return ""
    is_missing = {
        "generation": "generation" not in plan.hours[0],
        "added responses": plan.added is None,
        "oversampling": plan.oversampling > 1,
        "some validation": bool(plan.uncounted),
    }
    parts = []
    if plan.work[0].ended_by is None:
        parts.append(f"per {cfg.datamodule.prompts_per_epoch:,} prompts")
    if missing := [name for name, value in is_missing.items() if value]:
        parts.append(f"excluding {' and '.join(missing)}")
    return ", ".join(parts)


def end_answer(cfg: DictConfig, plan: Plan) -> str:
    """Returns a sentence on the limit that ends the run."""
    ended_by = plan.work[len(plan.work) // 2].ended_by
    limits = [f"at {ended_by}"] if ended_by else []
    if plan.passes:
        limits.append(f"after {plan.passes} passes over the data, whose size is not known yet")
    if seconds := cfg.limits.get("max_seconds"):
        limits.append(f"at limits.max_seconds={seconds}")
    text = "The run has no stopping condition. Set one of limits.*."
    if limits:
        text = f"The run ends {', or earlier '.join(limits)}."
    if ended_by is None:
        text += f" All figures are for {cfg.datamodule.prompts_per_epoch:,} prompts."
    return text


def notes(plan: Plan) -> Iterator[str]:
    """Yields notes on what the estimates assume and omit."""
    forecast = plan.memory
    yield f"Not checked until the run starts: {'; '.join(plan.unchecked)}."
    if plan.gpu is not None and plan.layouts and plan.middle_hours:
        yield link_note(forecast, plan.gpu)
    yield from memory_notes(forecast)
    if not plan.work:
        return
    if plan.uncounted:
        yield (
            f"Validation on {', '.join(plan.uncounted)} is not included because its size is "
            "unknown."
        )
    if (factor := plan.oversampling) > 1:
        yield f"The sampler may generate up to {factor} times as many responses in a step."
    yield from added_notes(plan.added)
    if exceeding_phase(forecast) is None:
        yield from hours_notes(plan)


def added_notes(added: AddedResponses | None) -> Iterator[str]:
    if added is None:
        yield (
            "The estimates exclude responses that the algorithm adds in extend_rollouts. Use "
            "trial=true to measure them."
        )
    elif added.number:
        yield (
            f"The estimates assume that the algorithm adds its maximum of {added.number:g} extra "
            "responses per sampled response. Use trial=true to measure the actual number."
        )


def memory_notes(forecast: Forecast) -> Iterator[str]:
    if forecast.offloaded:
        yield offload_note(forecast)
    elif times := forecast.offload_times:
        yield f"The trainer stays on the GPU (offload_trainer). {offload_times_note(times)}"
    if forecast.inputs.step is not None and exceeding_phase(forecast) is None:
        yield batch_note(forecast, forecast.inputs.step)
    host_notes = (
        loading_note,
        joining_note,
        queue_note,
        routes_note,
        average_note,
        quantization_note,
    )
    notes = (note(forecast.inputs) for note in host_notes)
    yield from filter(None, [*notes, host_note(forecast)])
    for assumption in assumptions(forecast.inputs):
        subject = (
            "Assumed for the memory and time estimates"
            if assumption == UNKNOWN_TEACHER
            else ("Assumed for the memory estimate")
        )
        yield f"{subject}: {assumption}."


def batch_note(forecast: Forecast, step: GenerationWork) -> str:
    rows = forecast.inputs.engine.max_num_seqs
    count = responses_at_once(step, forecast.inputs.shape, forecast.cache, rows)
    return f"vLLM decodes up to {int(count):,} responses of {step.mean:,.0f} tokens at once."


def hours_notes(plan: Plan) -> Iterator[str]:
    """Yields notes on where the estimated hours come from, and on what they omit."""
    if not plan.hours[0]:
        return
    if "generation" not in plan.hours[0]:
        yield "Generation is only estimated for engine=vllm and engine.servers."
    assert plan.gpu is not None
    inputs = plan.memory.inputs
    if (factor := float32_experts_factor(inputs.shape, inputs.setting, plan.gpu)) > 1:
        yield (
            f"The experts compute in float32 despite bf16-mixed, so the trainer takes {factor:.1f}"
            " times as long. Set model.dtype=bfloat16 with model.lora, or strategy=deepspeed_zero2."
        )
    sync = inputs.server_sync
    if sync.route is not None:
        route = "by NCCL" if sync.route == "nccl" else f"through a {sync.route}"
        yield f"A weight sync sends {gb(sync.size)} GB {route}, in about {sync.seconds:.0f} s."
    syncs = "" if sync.route else " weight syncs,"
    yield (
        "The time estimates were not measured on a GPU. They are based on data sheets, with a "
        "range fitted to step times published by other libraries. They exclude the verifier,"
        f"{syncs} checkpointing and startup."
    )
