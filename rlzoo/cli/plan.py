"""`plan=true`: estimates the memory, responses and hours of a run without loading anything.

The length of responses is unknown, so tokens and hours are given for three mean lengths. A run that
does not fit is estimated too, with the settings that would fit, and so is one that its start would
refuse (`rlzoo.cli.plan_checks`).
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast

import torch
from omegaconf import DictConfig, OmegaConf
from transformers import PreTrainedModel

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.algos.distillation.opsd import OPSD
from rlzoo.algos.iterative_dpo import IterativeDPO
from rlzoo.callbacks.validation import VALIDATION_SHARE, count_validations
from rlzoo.cli.estimates import passing_seconds, read_config
from rlzoo.cli.partial_gain import plan_note, reread_tokens, segment_tokens_of
from rlzoo.cli.plan_checks import PlanChecks, has_local_data
from rlzoo.cli.server_plan import plan_servers, server_notes
from rlzoo.config.assembly.given import Assumptions
from rlzoo.config.assembly.resolve import Resolved, resolve
from rlzoo.config.assembly.sizes import count_prompts, measure_data
from rlzoo.config.placeholders import (
    automatic_passes,
    automatic_sizes,
    expected_length,
    is_supervised,
)
from rlzoo.config.source_nodes import data_nodes
from rlzoo.data.sizes import DataSize
from rlzoo.engines.auto import why_not_vllm
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.learning.traits import needs_reference_model, updates_per_step
from rlzoo.logs.limits import AddedResponses
from rlzoo.logs.machine import machine_bytes
from rlzoo.memory.fitting import explain
from rlzoo.memory.forecast import (
    MIN_PART,
    NAMES,
    UNKNOWN_TEACHER,
    DoesNotFit,
    Forecast,
    assumptions,
    average_note,
    exceeding_phase,
    gb,
    generation_seconds,
    offload_note,
    offload_times_note,
    quantization_note,
    queue_note,
)
from rlzoo.memory.offload import CannotOffload
from rlzoo.memory.speed import PROMPT_LENGTH, GenerationWork, responses_at_once, segment_length
from rlzoo.memory.workload import on_gpu
from rlzoo.models import flops
from rlzoo.models.loading import longest_sequence, model_directory
from rlzoo.utils.targets import target_of

MEAN_LENGTHS = (0.25, 0.5, 1.0)  # of a response, as shares of its maximum length
DEFAULT_GPU = "h100"  # for plan=true on a machine without a GPU
QUESTIONS = {  # in the benchmarks of conf/eval
    "gsm8k": 1319,
    "math500": 500,
    "math_lighteval": 5000,
    "minerva": 272,
    "olympiad": 675,
    "aime24": 30,
    "aime25": 30,
    "amc23": 40,
}


class Work(NamedTuple):
    """What a run does until its first limit, if its responses have some mean length."""

    mean: float  # tokens of a response
    steps: int  # rollout steps
    updates: int  # at most: updates without a gradient are skipped
    responses: int  # for training
    plans: int  # of budgets
    pilots: int  # responses
    reused: int  # of the pilots, which are among `responses` too
    validations: int
    validated: int  # responses
    ended_by: str | None  # the first limit; None if there is none and this is one epoch
    added: int = 0  # responses that `extend_rollouts` generates
    added_mean: float = 0.0  # new tokens of one
    validated_length: float = 1.0  # of a response of validation, as a multiple of `mean`

    @property
    def tokens(self) -> float:
        validated = self.validated * self.validated_length
        whole_responses = self.responses + self.pilots - self.reused + validated
        return self.mean * whole_responses + self.added_mean * self.added


class Plan(NamedTuple):
    memory: Forecast
    gpu: flops.Gpu | None
    work: list[Work]  # for several mean lengths; none if the run generates nothing
    hours: list[dict[str, float]]  # of each, by phase; empty on a CPU
    passes: int = 0  # that end the run, if the size of the data is unknown
    speedups: Sequence[float] = ()  # of a rollout step with partial rollouts, at each mean length
    segment_tokens: int | None = None  # of those partial rollouts
    added: AddedResponses | None = None  # None if the algorithm has no estimate
    refusals: Sequence[str] = ()  # see `PlanChecks`
    unchecked: Sequence[str] = ()


def plan_run(cfg: DictConfig) -> Plan:
    """Estimates a run whose settings were checked.

    Raises:
        UserError: the model's configuration is missing, or a GPU is named for a run on a CPU.
    """
    gpu = planned_gpu(cfg)
    trust = cfg.model.trust_remote_code
    size = local_data(cfg)
    passes = 0 if size else automatic_passes(cfg)
    model = empty_model(read_config(cfg.model.path, trust), trust)
    total = machine_bytes() / cfg.trainer.devices if gpu is None else gpu.memory
    is_this_machine = gpu is None or (cfg.plan is True and torch.cuda.is_available())
    host_bytes = machine_bytes() if is_this_machine else math.inf
    if gpu is None or is_this_machine:
        vllm = why_not_vllm(cfg.trainer.accelerator) is None
    else:
        vllm = gpu.peak is not None  # engine=auto is transformers on a GPU without bfloat16
    assumed = Assumptions(total, vllm, read_config, size, gpu, host_bytes)
    automatic = automatic_sizes(cfg)
    refusals = []
    try:
        resolved = resolve(cfg, assumptions=assumed)
    except CannotOffload as error:
        refusals.append(str(error))
        cfg.datamodule.offload_trainer = "auto"
        resolved = resolve(cfg, assumptions=assumed)
    checks = PlanChecks(resolved, model, vllm, automatic)
    checks.run()
    refusals += checks.refusals
    can_cut = not (refusals or exceeding_phase(resolved.forecast) or resolved.algo.extends_rollouts)
    segment_tokens = segment_tokens_of(cfg, checks.sampler) if can_cut else None
    plan = estimate(resolved, model, gpu, segment_tokens)
    return plan._replace(passes=passes, refusals=refusals, unchecked=checks.unchecked)


def estimate(
    resolved: Resolved, model: PreTrainedModel, gpu: flops.Gpu | None, tokens: int | None
) -> Plan:
    """The work and the hours of a run, and its gain from partial rollouts of so many tokens."""
    cfg = resolved.settings
    size = resolved.data_size
    forecast = resolved.forecast
    algo = cast(PolicyAlgorithm, resolved.algo)
    shares = () if is_supervised(cfg) else MEAN_LENGTHS
    longest = cfg.datamodule.get("max_response_tokens")
    validated = size and size.validated
    added = algo.estimate_added()
    updates = updates_per_step(algo)
    context = longest_sequence(model.config)
    work = [count_work(cfg, x * longest, validated, updates, added, context) for x in shares]
    if gpu is None or gpu.peak is None or exceeding_phase(forecast):
        return Plan(forecast, gpu, work, [{} for _ in work], segment_tokens=tokens, added=added)
    hours_of = partial(phase_hours, cfg, algo, forecast, model, gpu)
    hours = [hours_of(w, cfg.datamodule.partial_rollout_tokens) for w in work]
    speedups = []
    if tokens and "generation" in hours[0]:
        speedups = [step_hours(hours_of(w, None)) / step_hours(hours_of(w, tokens)) for w in work]
    return Plan(forecast, gpu, work, hours, speedups=speedups, segment_tokens=tokens, added=added)


def step_hours(hours: dict[str, float]) -> float:
    """Hours of all rollout steps, without what happens between them."""
    return sum(hours.get(name, 0) for name in ("generation", "scoring", "teacher", "training"))


def local_data(cfg: DictConfig) -> DataSize | None:
    """The size of the data if they are files on this machine; None if they are not, or if they
    cannot be read, which `PlanChecks` reports."""
    if not has_local_data(cfg):
        return None
    size = None
    with suppress(UserError):
        size = count_prompts(cfg)
        if Path(model_directory(cfg.model.path)).is_dir():
            size = measure_data(cfg)._replace(validated=size.validated)
    return size


def planned_gpu(cfg: DictConfig) -> flops.Gpu | None:
    """The GPU named by `plan=`, or the one of this machine; None for a run on a CPU."""
    if not on_gpu(cfg):
        if cfg.plan is True:
            return None
        raise UserError(
            f"plan={cfg.plan} names a GPU, but trainer.accelerator={cfg.trainer.accelerator}."
            " Add trainer=gpu, or use plan=true."
        )
    if cfg.plan is True and torch.cuda.is_available():
        device = torch.cuda.get_device_properties(0)
        return flops.installed_gpu(float(device.total_memory))
    return flops.GPUS[DEFAULT_GPU if cfg.plan is True else cfg.plan]


def count_work(
    cfg: DictConfig,
    mean: float,
    num_validated: int | None = None,
    updates: int | None = None,
    added: AddedResponses | None = None,
    context: int | None = None,
) -> Work:
    """The work of a run until its first limit.

    Args:
        mean: tokens of a response.
        num_validated: questions of the validation set, if they were counted.
        updates: of a rollout step; None reads the settings.
        added: by the algorithm's `extend_rollouts`.
        context: the model's positions, which limit the responses of validation too.
    """
    costs, length = expected_length(cfg, mean, updates, added)
    steps, ended_by = length or (costs.steps_per_epoch, None)
    plans = math.ceil(steps / costs.steps_per_epoch)
    times, by_limit = validations(cfg, steps, costs.mean_responses, num_validated)
    validated = by_limit.total()
    most_tokens = sum(count * min(limit, context or limit) for limit, count in by_limit.items())
    return Work(
        mean=mean,
        steps=steps,
        updates=steps * costs.updates,
        responses=steps * costs.responses,
        plans=plans,
        pilots=plans * costs.pilots,
        reused=steps * costs.reused // costs.steps_per_epoch,
        validations=times,
        validated=validated,
        ended_by=ended_by,
        added=steps * costs.added,
        added_mean=mean * added.length if added else 0.0,
        validated_length=most_tokens / max(1, validated) / cfg.datamodule.max_response_tokens,
    )


def validations(
    cfg: DictConfig, steps: int, per_step: float, prompts: int | None
) -> tuple[int, Counter[int]]:
    """How often a run is validated, first and last included, and the number of these responses for
    each maximum length.

    Args:
        per_step: responses of a rollout step, pilots included.
        prompts: of the validation set; None: as many as the configuration allows.
    """
    if OmegaConf.select(cfg, "callbacks.validation") is None:
        return 0, Counter()
    k = cfg.datamodule.val_responses
    if prompts is None:
        prompts = sum(
            x.get("num_val") or x.get("val_prompts") or 0 for x in data_nodes(cfg).values()
        )
    limit = cfg.datamodule.get("val_max_response_tokens") or cfg.datamodule.max_response_tokens
    # Each set has an interval (None for the default one), responses, and their maximum length.
    costs: list[tuple[int | None, int, int]] = [(None, prompts * k, limit)]
    for name, suite in suites(cfg).items():
        responses = (questions(name, suite) or 0) * (suite.k or k)
        costs.append((suite.every, responses, suite.max_response_tokens or limit))
    interval = cfg.val_every
    if interval == "auto":
        cost = sum(cost for every, cost, _ in costs if every is None)
        interval = math.ceil(cost * (1 - VALIDATION_SHARE) / VALIDATION_SHARE / per_step)
    by_limit = Counter[int]()
    for every, cost, tokens in costs:
        by_limit[tokens] += count_validations(steps, interval if every is None else every) * cost
    return count_validations(steps, interval), by_limit


def suites(cfg: DictConfig) -> dict[str, DictConfig]:
    """Benchmarks that a run is validated on, by name."""
    return dict(OmegaConf.select(cfg, "callbacks.validation.suites") or {})


def questions(name: str, suite: DictConfig) -> int | None:
    """The size of a benchmark; None if only its file tells."""
    return suite.data.get("num_test") or QUESTIONS.get(name)


def phase_hours(
    cfg: DictConfig,
    algo: PolicyAlgorithm,
    forecast: Forecast,
    model: PreTrainedModel,
    gpu: flops.Gpu,
    work: Work,
    segment_tokens: int | None = None,
) -> dict[str, float]:
    """Hours by phase, from data sheets (`rlzoo.models.flops`).

    Generation is only known for vLLM. Weight syncs, the verifier, checkpoints and the start are
    left out.

    Args:
        segment_tokens: of partial rollouts; None for whole responses.
    """
    limit = cfg.datamodule.max_response_tokens
    ranks = cfg.trainer.devices * cfg.trainer.num_nodes
    data = cfg.datamodule
    prompt = PROMPT_LENGTH * data.max_prompt_tokens
    engine = forecast.inputs.engine
    segment = segment_length(limit, segment_tokens, data.max_staleness)
    seconds = {}
    servers = plan_servers(cfg, forecast.inputs, gpu)
    num_engines = servers.split.num_servers if servers else ranks / engine.parallel
    generating = servers.generation_seconds if servers else partial(generation_seconds, forecast)
    if forecast.inputs.step is not None or (servers and servers.fits):
        val_mean = work.validated_length * work.mean
        val_limit = round(work.validated_length * limit)
        added_prefix = work.mean - work.added_mean
        for name, times, responses, prefix, mean, longest in (
            ("generation", work.steps, work.responses - work.reused, 0, work.mean, segment),
            ("added responses", work.steps, work.added, added_prefix, work.added_mean, limit),
            ("pilots", work.plans, work.pilots, 0, work.mean, limit),
            ("validation", work.validations, work.validated, 0, val_mean, val_limit),
        ):
            per_engine = responses / max(1, times) / num_engines
            at_once = GenerationWork(per_engine, prompt + prefix, mean, longest)
            seconds[name] = responses and times * generating(at_once, gpu)
        if segment < limit:
            tokens = work.responses * reread_tokens(prompt, work.mean, segment)
            operations = 2 * forecast.inputs.shape.active * tokens
            num_gpus = servers.split.num_gpus if servers else ranks
            seconds["generation"] += passing_seconds(operations, gpu, num_gpus)
    for name, operations in trainer_flops(cfg, algo, forecast, model, work, prompt).items():
        seconds[name] = passing_seconds(operations, gpu, ranks)
    return {name: value / 3600 for name, value in seconds.items() if value}


def trainer_flops(
    cfg: DictConfig,
    algo: PolicyAlgorithm,
    forecast: Forecast,
    model: PreTrainedModel,
    work: Work,
    prompt: float,
) -> dict[str, float]:
    """Operations of the trainer by phase, if all responses are trained on."""
    setting = forecast.inputs.setting
    lengths = torch.tensor([prompt + work.mean]), torch.tensor([work.mean])
    training = flops.policy_flops(model, *lengths)  # as much as three forward passes
    forward = (training or 6.0 * forecast.inputs.shape.active * float(lengths[0])) / 3
    responses = work.responses
    if isinstance(algo, IterativeDPO):  # a pair for each prompt
        responses = responses * 2 // cfg.datamodule.responses_per_prompt
    elif (added := algo.estimate_added()) and added.trains:
        responses += work.added
    models = 2 if setting.critic else 1
    has_reference = needs_reference_model(algo)
    teachers = sum(t.active for t in setting.teachers) / max(1, len(setting.teachers))
    if isinstance(algo, OPSD):
        has_reference = "ref_logprobs" in algo.logprob_passes.read_scores
        teachers = forecast.inputs.shape.active
    teacher_passes = algo.passes if setting.distributions else 1
    scored_updates = 1 - algo.logprob_passes.unscored_updates(first=False) / updates_per_step(algo)
    scored = scored_updates + has_reference + (models - 1)
    backward = 1 if setting.adapters is not None else 2  # frozen weights have no gradient
    passes = models * (1 + backward + setting.recompute) * algo.passes
    return {
        "scoring": forward * scored * responses,
        "teacher": 2 * teachers * teacher_passes * float(lengths[0]) * responses,
        "training": forward * passes * responses,
        "planning": forward * work.pilots,  # at most: only correct pilots are scored
    }


def plan_lines(cfg: DictConfig) -> Iterator[str]:
    """The estimate as text, line by line."""
    plan = plan_run(cfg)
    devices = cfg.trainer.devices * cfg.trainer.num_nodes
    device = "CPU process" if plan.gpu is None else f"{plan.gpu.name} of {gb(plan.gpu.memory)} GB"
    yield f"{cfg.model.path} on {devices} x {device}, estimated: nothing is loaded."
    for rows in (work_rows(plan), memory_rows(plan.memory)):
        yield from ("", *table(list(rows)))
    yield ""
    for refusal in plan.refusals:
        yield f"The run would be refused: {refusal}"
    yield f"Not checked until the run starts: {'; '.join(plan.unchecked)}."
    yield from notes(cfg, plan)


def notes(cfg: DictConfig, plan: Plan) -> Iterator[str]:
    """Whether the run fits, what ends it, and what the figures leave out."""
    forecast = plan.memory
    limits = cfg.limits
    phase = exceeding_phase(forecast)
    servers = plan_servers(cfg, forecast.inputs, plan.gpu)
    fits = "The memory would suffice." if plan.refusals else "It fits."
    fits = fits if servers is None or servers.fits else "The trainer fits."
    yield fits if phase is None else explain(DoesNotFit(forecast, phase))
    yield from server_notes(cfg, servers)
    yield from memory_notes(forecast)
    if not plan.work:
        yield "The run generates no responses, so there are no estimates of responses and hours."
        return
    ended_by = plan.work[0].ended_by
    if ended_by:
        yield f"The run ends at {ended_by}."
    elif plan.passes:
        yield (
            f"The run ends after {plan.passes} passes over the data, whose size is not known before"
            " it is loaded: these are the figures of one epoch."
        )
    else:
        yield "No limit ends the run: these are the figures of one epoch. Set one of limits.*."
    if unknown := [name for name, suite in suites(cfg).items() if not questions(name, suite)]:
        yield f"Validation on {', '.join(unknown)} is not counted: its size is not known."
    if limits.get("max_seconds"):
        yield f"limits.max_seconds={limits.max_seconds} may end it earlier."
    if getattr(target_of(cfg.sampler), "replaces", False):
        rounds = cfg.sampler.max_rounds
        yield f"The sampler may generate up to {rounds} times as many responses in a step."
    yield from added_notes(plan.added)
    if phase is None:
        yield hours_note(plan)
        if plan.segment_tokens:
            yield plan_note(cfg, plan.segment_tokens, plan.speedups)
        if max_staleness := cfg.datamodule.max_staleness:
            yield f"trial=true measures the waiting that max_staleness={max_staleness} saves."


def added_notes(added: AddedResponses | None) -> Iterator[str]:
    if added is None:
        yield (
            "The figures leave out the responses that the algorithm adds in extend_rollouts;"
            " trial=true measures them."
        )
    elif added.number:
        yield (
            f"The algorithm adds up to {added.number:g} responses to each of a step, and the"
            " figures assume that many; trial=true measures them."
        )


def memory_notes(forecast: Forecast) -> Iterator[str]:
    if forecast.offloaded:
        yield offload_note(forecast)
    elif times := forecast.offload_times:
        yield f"The trainer stays on the GPU (offload_trainer). {offload_times_note(times)}"
    if forecast.inputs.step is not None and exceeding_phase(forecast) is None:
        yield batch_note(forecast, forecast.inputs.step)
    notes = (note(forecast.inputs) for note in (queue_note, average_note, quantization_note))
    yield from filter(None, notes)
    for assumption in assumptions(forecast.inputs):
        subject = "Memory and hours are" if assumption == UNKNOWN_TEACHER else "Memory is"
        yield f"{subject} with {assumption}."


def batch_note(forecast: Forecast, step: GenerationWork) -> str:
    rows = forecast.inputs.engine.max_num_seqs
    count = responses_at_once(step, forecast.inputs.shape, forecast.cache, rows)
    return f"vLLM decodes up to {int(count):,} responses of {step.mean:,.0f} tokens at once."


def hours_note(plan: Plan) -> str:
    """What the hours leave out, or why there are none."""
    if plan.gpu is None:
        return "There are no estimates of hours on a CPU. Measure with limits.max_seconds=60."
    if not plan.hours[0]:
        return f"There are no estimates of hours: no speed of {plan.gpu.name} in bfloat16 is known."
    if "generation" not in plan.hours[0]:
        return (
            "Hours are without generation, which is only estimated"
            " for engine=vllm and engine.servers."
        )
    return (
        "Hours are rough, by data sheets: without the verifier, weight syncs, checkpoints and the"
        " start."
    )


ROWS = {
    "tokens of a mean response": "mean",
    "rollout steps": "steps",
    "updates, at most": "updates",
    "responses to train on": "responses",
    "pilots": "pilots",
    "responses of validation": "validated",
}


def work_rows(plan: Plan) -> Iterator[list[str]]:
    """Rows of the first table, with a column for each mean length."""
    if not plan.work:
        return
    for name, field in ROWS.items():
        yield [name, *(f"{getattr(work, field):,.0f}" for work in plan.work)]
    if plan.work[0].added:
        yield ["added responses, at most", *(f"{work.added:,}" for work in plan.work)]
    tokens = [work.tokens for work in plan.work]
    yield ["tokens generated", *(f"{round(x, 2 - int(math.log10(x))):,.0f}" for x in tokens)]
    for name in plan.hours[0]:
        yield [f"hours of {name}", *(f"{hours[name]:,.1f}" for hours in plan.hours)]
    if plan.hours[0]:
        yield ["total hours", *(f"{sum(hours.values()):,.1f}" for hours in plan.hours)]


def memory_rows(forecast: Forecast) -> Iterator[list[str]]:
    """Rows of the second table: GB of a device, with a column for each phase."""
    phases = {name: dict(getattr(forecast, name)) for name in forecast.phases}
    for sizes in phases.values():
        weights = min(forecast.inputs.engine.weights, sizes.get("engine", 0))
        if weights:
            sizes |= {"engine's weights": weights, "engine's cache": sizes.pop("engine") - weights}
    yield ["GB of a device", *phases]
    for part in dict.fromkeys(part for sizes in phases.values() for part in sizes):
        if any(sizes.get(part, 0) >= MIN_PART for sizes in phases.values()):
            yield [NAMES.get(part, part), *(gb(sizes.get(part, 0)) for sizes in phases.values())]
    yield ["total", *(gb(size) for size in forecast.phases.values())]


def table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Aligned text, with a dot for 0."""
    cells = [["." if cell in ("0", "0.0") else cell for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for first, *rest in cells:
        columns = [cell.rjust(width) for cell, width in zip(rest, widths[1:], strict=True)]
        yield "  ".join([first.ljust(widths[0]), *columns])
