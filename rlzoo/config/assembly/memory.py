"""Forecasts the memory of a run, and gives the settings that depend on it their values."""

from collections.abc import Mapping
from typing import Any

import torch

from rlzoo.config.assembly.algorithm import build_algorithm
from rlzoo.config.assembly.given import SETTINGS_ONLY, Assumptions, Given
from rlzoo.config.assembly.protocols import Algorithm, AssembledData
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.names import to_container
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.settings import Settings
from rlzoo.config.source_nodes import all_reward_parts
from rlzoo.data.sizes import DataSize
from rlzoo.engines.auto import why_not_vllm
from rlzoo.engines.base import empty_model
from rlzoo.logs.machine import machine_bytes
from rlzoo.memory import formulas
from rlzoo.memory.forecast import (
    Forecast,
    check_host_memory,
    check_memory,
    device_bytes,
    fitting_tokens,
    forecast_memory,
    forecast_phases,
    replace_auto,
)
from rlzoo.memory.inputs import SLACK, MemoryInputs, memory_inputs
from rlzoo.memory.workload import Generation, Hardware, Workload, configured_hardware
from rlzoo.models.flops import GPUS, Gpu, installed_gpu
from rlzoo.models.loading import load_config
from rlzoo.utils.values import value_at

SPARE_HOST_SHARE = 0.5  # of a machine's memory, that trainers may take only to save time
UNKNOWN_GPU = GPUS["h100"]  # a fast one, so that the time which offloading saves is not overrated


def fit_memory(
    cfg: Settings,
    given: Given = SETTINGS_ONLY,
    size: DataSize | None = None,
    algo: Algorithm | None = None,
    resumed: Mapping[str, Any] | None = None,
) -> Forecast:
    """Forecasts a run, and replaces `auto` in the settings of its engine, algorithm and model.

    Uses the total memory of a device, never what is free, so that the same command gives the same
    run.

    Args:
        algo: the algorithm of the settings, if it is constructed already.
        resumed: the record in the checkpoint that the run resumes.

    Raises:
        DoesNotFit: the run does not fit. A program's function that builds the policy is not
            refused if `model=` names it, since its adapters and its precision are then unknown.
    """
    workload = describe_workload(cfg, given if algo is None else given._replace(algo=algo))
    trust = cfg.model.trust_remote_code
    images = workload.policy_options.get("images")
    model = empty_model(load_config(cfg.model.path, trust), trust, images)
    total = device_bytes(workload.hardware)
    has_vllm = why_not_vllm(workload.hardware.accelerator) is None
    has_gpu = workload.hardware.on_gpu and torch.cuda.is_available()
    gpu = installed_gpu(total) if has_gpu else None
    workload = with_gpu(workload, gpu)

    def forecast_for(size: DataSize | None) -> Forecast:
        inputs = memory_inputs(workload, model, total, has_vllm, size)
        inputs = with_speed(inputs, workload.hardware, gpu, machine_bytes())
        return forecast_memory(inputs) if resumed is None else forecast_resumed(inputs, resumed)

    forecast = forecast_for(size)
    if resumed and size and workload.has_suites and not has_microbatches_of(resumed, forecast):
        # With suites, released versions sized the trainer for `max_prompt_tokens`.
        released = forecast_for(size._replace(longest=None))
        forecast = released if has_microbatches_of(resumed, released) else forecast
    check_host_memory(forecast, workload.hardware)
    if given.algo is None or given.algo.policy_source.path is not None:
        check_memory(forecast)
    setting = forecast.inputs.setting
    values: dict[str, Any] = {
        "algo.tokens_per_microbatch": forecast.tokens,
        "model.gradient_checkpointing": setting.recompute,
    }
    if workload.generation is not None and workload.generation.engine is not None:
        # engine=auto also uses transformers if vLLM does not support the model, which shows later.
        fallback = memory_inputs(workload, model, total, vllm=False, size=size)
        fallback_rows = forecast_phases(fallback, offloads=forecast.offloaded > 0).rows
        values |= {
            "engine.gpu_memory_share": forecast.share,
            "engine.vllm.gpu_memory_share": forecast.share,
            "engine.max_rows": forecast.rows,
            "engine.transformers.max_rows": fallback_rows,
            "engine.device": setting.device,
            "engine.transformers.device": setting.device,
        }
    replace_auto(cfg, values)
    return forecast


def has_microbatches_of(resumed: Mapping[str, Any], forecast: Forecast) -> bool:
    return bool(value_at(resumed, "algo.tokens_per_microbatch") == forecast.tokens)


def with_gpu(workload: Workload, gpu: Gpu | None) -> Workload:
    is_integrated = gpu is not None and gpu.is_integrated
    return workload._replace(hardware=workload.hardware._replace(is_integrated=is_integrated))


def with_speed(
    inputs: MemoryInputs, hardware: Hardware, gpu: Gpu | None, host_bytes: float
) -> MemoryInputs:
    """Lets `offload_trainer=auto` choose by time, unless the Trainer would refuse to offload."""
    if gpu is None or hardware.saves_asynchronously:
        return inputs
    return inputs._replace(
        gpu=UNKNOWN_GPU if gpu.peak is None else gpu,
        spare_host=SPARE_HOST_SHARE * host_bytes / hardware.devices,
    )


def forecast_resumed(inputs: MemoryInputs, resumed: Mapping[str, Any]) -> Forecast:
    """Forecasts a run that keeps the engine's share and the microbatches with which it started,
    also if a released version has chosen them."""
    resident = forecast_phases(inputs, offloads=False)
    share = value_at(resumed, f"{inputs.engine.key}.gpu_memory_share")
    if isinstance(share, float) and resident.share is not None:
        had_larger_share = share > resident.share
        inputs = inputs._replace(spare_host=inputs.spare_host if had_larger_share else 0)
    forecast = forecast_memory(inputs)
    tokens = value_at(resumed, "algo.tokens_per_microbatch")
    if inputs.tokens is None and tokens == released_tokens(forecast.inputs):
        return forecast._replace(tokens=tokens)
    if inputs.setting.distributions and tokens != forecast.tokens:  # they did not count that loss
        uncounted = inputs._replace(setting=inputs.setting._replace(distributions=False))
        released = forecast_resumed(uncounted, resumed)
        return released if released.tokens == tokens else forecast
    return forecast


def released_tokens(inputs: MemoryInputs) -> int:
    """`algo.tokens_per_microbatch=auto` of released versions, which counted autocast's copies of
    all trained weights with gradient checkpointing too."""
    setting = inputs.setting
    counted = setting if setting.adapters is not None else setting._replace(recompute=False)
    excess = formulas.casts(inputs.shape, counted) - formulas.casts(inputs.shape, setting)
    total = inputs.total - setting.models * excess / (1 - SLACK[setting.device])
    return fitting_tokens(inputs._replace(total=total))


def use_forecast(forecast: Forecast, algo: Algorithm, data: AssembledData) -> None:
    """Gives the objects of a run the forecast's values for their arguments that are "auto"."""
    data.forecast = forecast
    data.tokens_per_microbatch = forecast.tokens
    data.needs_offload = forecast.offloaded > 0
    if algo.has_auto_microbatches:
        algo.tokens_per_microbatch = forecast.tokens
    if algo.policy_source.options.get("gradient_checkpointing") == "auto":
        algo.policy_source.set_option("gradient_checkpointing", forecast.inputs.setting.recompute)


def estimate_memory(cfg: Settings, given: Given, assumptions: Assumptions) -> Forecast:
    """Forecasts a run on an assumed device, whether or not it fits."""
    trust = cfg.model.trust_remote_code
    config = assumptions.read_config(cfg.model.path, trust)
    model = empty_model(config, trust, cfg.model.get("images"))
    workload = with_gpu(describe_workload(cfg, given), assumptions.gpu)
    inputs = memory_inputs(
        workload,
        model,
        assumptions.device_bytes,
        assumptions.has_vllm,
        assumptions.data_size,
        assumptions.read_config,
    )
    inputs = with_speed(inputs, workload.hardware, assumptions.gpu, assumptions.host_bytes)
    return forecast_memory(inputs)


def describe_workload(cfg: Settings, given: Given = SETTINGS_ONLY) -> Workload:
    """What the memory of a run depends on. The algorithm is constructed unless it is given, since
    only it knows what a subclass has changed."""
    algo = build_algorithm(cfg) if given.algo is None else given.algo
    return Workload(
        algo=algo,
        policy_options=algo.policy_source.options or to_container(cfg.model, resolve=True),
        hardware=given.hardware or configured_hardware(cfg),
        max_prompt_tokens=cfg.datamodule.max_prompt_tokens,
        max_response_tokens=cfg.datamodule.max_response_tokens,
        generation=None if is_supervised(cfg) else describe_generation(cfg, given),
        has_suites=bool(value_at(cfg, "eval")),
        val_response_tokens=val_response_tokens(cfg),
        has_agent=is_agent_node(value_at(cfg, "environment")),
    )


def val_response_tokens(cfg: Settings) -> int:
    """The highest length limit that the validation split or a suite has of its own; 0 if none."""
    suites = (value_at(cfg, "eval") or {}).values()
    limits = [suite.get("max_response_tokens") for suite in suites if suite]
    limits.append(cfg.datamodule.get("val_max_response_tokens"))
    return max(filter(None, limits), default=0)


def describe_generation(cfg: Settings, given: Given) -> Generation:
    data = cfg.datamodule
    sampler = given.sampler
    pilots = value_at(cfg, "sampler.pilots") if sampler is None else sampler.pilots
    oversampling = value_at(cfg, "sampler.oversample") and value_at(cfg, "sampler.max_rounds")
    return Generation(
        responses_per_step=data.responses_per_step,
        val_responses=data.val_responses,
        engine=cfg.engine,
        reward=all_reward_parts(cfg),
        has_pilots=bool(pilots),
        prefetch=cfg.pipeline != "none",
        partial_rollout_tokens=data.get("partial_rollout_tokens"),
        offload_trainer=data.get("offload_trainer", "auto"),
        max_staleness=data.get("max_staleness", 0),
        max_oversampling=(oversampling or 1) if sampler is None else sampler.max_oversampling,
    )
