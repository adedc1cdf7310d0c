"""Estimates a run's memory use, and resolves the `auto` settings that depend on it."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import torch
from transformers import PreTrainedModel

from rlzoo.config.assembly.algorithm import build_algorithm
from rlzoo.config.assembly.build_inputs import SETTINGS_ONLY, Assumptions, Given
from rlzoo.config.assembly.layout import (
    LayoutSearch,
    has_auto_strategy,
    keeps_layout,
    layout_line,
    replace_auto_strategy,
    resumed_strategy,
    strategy_settings,
)
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.names import to_container
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.settings import Settings
from rlzoo.config.source_nodes import all_reward_parts
from rlzoo.data.sizes import DataSize
from rlzoo.engines.auto import why_not_vllm
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.logs.machine import machine_bytes
from rlzoo.memory.forecast import (
    TENSOR_PARALLEL,
    Forecast,
    check_memory,
    device_bytes,
    forecast_memory,
    forecast_phases,
    replace_auto,
)
from rlzoo.memory.host import check_host_memory
from rlzoo.memory.inputs import MemoryInputs, memory_inputs
from rlzoo.memory.layout_limits import strategy_obstacles
from rlzoo.memory.resumed import forecast_resumed, has_run_before
from rlzoo.memory.sampling_masks import mean_mask_size
from rlzoo.memory.speed import with_known_speed
from rlzoo.memory.workload import Generation, Hardware, Trainee, Workload, configured_hardware
from rlzoo.models.gpu_specs import Gpu, installed_gpu
from rlzoo.models.loading import listed_as_frozen, load_config
from rlzoo.models.paths import local_folder
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.step_sizes import check_step_ratio, largest_step
from rlzoo.utils.cluster import is_first
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import build

if TYPE_CHECKING:
    from rlzoo.rollouts.data import RolloutData

log = logging.getLogger(__name__)

# The fraction of a machine's RAM that the trainer processes may use for optional offloading.
# Offloading is optional if the run fits without it and only gains speed from it.
SPARE_HOST_SHARE = 0.5


def fit_memory(
    cfg: Settings,
    given: Given = SETTINGS_ONLY,
    size: DataSize | None = None,
    algo: Trainee | None = None,
    resumed: Mapping[str, Any] | None = None,
) -> Forecast:
    """Estimates a run's memory, and resolves `auto` in its strategy, engine, algorithm and model.

    The estimate uses a device's total memory, never its free memory, so that the same command
    always gives the same run.

    Args:
        algo: the algorithm that the settings describe, if it has been constructed already.
        resumed: the settings stored in the checkpoint that the run resumes from.

    Raises:
        DoesNotFit: `check_memory` finds that the run does not fit. This is not raised if a user's
            function builds the policy and only `model=` names the model, because its adapters and
            precision are then unknown. Nor is it if a resumed run has fitted on such devices.
        UserError: `check_host_memory` finds too little host memory. A resumed run, or one whose
            adapters and precision are unknown, only gets a warning.
    """
    workload = describe_workload(cfg, given if algo is None else given._replace(algo=algo))
    trust = cfg.model.trust_remote_code
    images = workload.policy_options.get("images")
    model = empty_model(load_config(cfg.model.path, trust), trust, images)
    machine = this_machine(workload.hardware, size)
    workload, line = resolve_layout(cfg, given, workload, model, machine, resumed)
    if line and is_first():
        log.info(line)
    inputs = read_inputs(workload, model, machine)
    forecast = forecast_memory(inputs) if resumed is None else forecast_resumed(inputs, resumed)
    is_known = given.algo is None or given.algo.policy_source.path is not None
    check_host_memory(forecast, machine.host_bytes, may_reject=is_known and resumed is None)
    if is_known and not has_run_before(forecast, resumed or {}):
        check_memory(forecast)
    setting = forecast.inputs.setting
    values: dict[str, Any] = {
        "algo.tokens_per_microbatch": forecast.tokens,
        "model.gradient_checkpointing": setting.recompute,
    }
    if workload.generation is not None and workload.generation.engine is not None:
        # engine=auto falls back to the transformers engine if vLLM turns out not to support the
        # model. So that engine needs a batch size too.
        fallback = memory_inputs(workload, model, machine.device_bytes, vllm=False, size=size)
        fallback_rows = forecast_phases(fallback, offloads=forecast.offloaded > 0).rows
        values |= {
            "engine.gpu_memory_share": forecast.share,
            "engine.vllm.gpu_memory_share": forecast.share,
            "engine.max_rows": forecast.rows,
            "engine.transformers.max_rows": fallback_rows,
            "engine.device": setting.device,
            "engine.transformers.device": setting.device,
            **dict.fromkeys(TENSOR_PARALLEL, forecast.inputs.engine.parallel),
        }
    replace_auto(cfg, values)
    return forecast


def this_machine(hardware: Hardware, size: DataSize | None) -> Assumptions:
    total = device_bytes(hardware)
    has_gpu = hardware.on_gpu and torch.cuda.is_available()
    device_ids = hardware.device_ids or range(hardware.devices)
    return Assumptions(
        device_bytes=total,
        has_vllm=why_not_vllm(hardware.accelerator) is None,
        read_config=load_config,
        data_size=size,
        gpu=installed_gpu(total, device_ids) if has_gpu else None,
        host_bytes=machine_bytes(),
        has_deepspeed=find_spec("deepspeed") is not None,
    )


def read_inputs(workload: Workload, model: PreTrainedModel, machine: Assumptions) -> MemoryInputs:
    inputs = memory_inputs(
        workload,
        model,
        machine.device_bytes,
        machine.has_vllm,
        machine.data_size,
        machine.read_config,
    )
    return with_speed(inputs, workload.hardware, machine.gpu, machine.host_bytes)


def resolve_layout(
    cfg: Settings,
    given: Given,
    workload: Workload,
    model: PreTrainedModel,
    machine: Assumptions,
    resumed: Mapping[str, Any] | None = None,
) -> tuple[Workload, str]:
    """Chooses sharding and tensor parallelism, and replaces `strategy=auto` if the run shards.

    Returns:
        The workload with the chosen layout, and a log line that explains the choice. The line is
        empty if there was nothing to choose.
    """
    workload = with_gpu(workload, machine.gpu)
    if not has_layouts(workload, machine):
        return workload, ""
    kept = resumed if resumed and keeps_layout(cfg, resumed) else None
    is_auto = has_auto_strategy(cfg)
    if is_auto and kept and (settings := resumed_strategy(kept)):
        replace_auto_strategy(cfg, settings)
        workload = with_gpu(workload._replace(hardware=configured_hardware(cfg)), machine.gpu)
    read = partial(read_inputs, model=model, machine=machine)
    search = LayoutSearch(cfg, given, workload, model, machine, read)
    if not is_auto and not search.inputs.engine.is_parallel_auto:
        return workload, ""
    layout, reasons = search.choose(is_auto) if kept is None else search.keep(kept)
    if layout.sharding != workload.hardware.sharding:
        replace_auto_strategy(cfg, strategy_settings(layout.strategy))
    return search.workload_in(layout), layout_line(layout, reasons)


def has_layouts(workload: Workload, machine: Assumptions) -> bool:
    hardware = workload.hardware
    return machine.gpu is not None and hardware.devices * hardware.num_nodes > 1


def with_gpu(workload: Workload, gpu: Gpu | None) -> Workload:
    is_integrated = gpu is not None and gpu.is_integrated
    return workload._replace(hardware=workload.hardware._replace(is_integrated=is_integrated))


def with_speed(
    inputs: MemoryInputs, hardware: Hardware, gpu: Gpu | None, host_bytes: float
) -> MemoryInputs:
    """Adds GPU speed and spare host RAM to `inputs`, so that `auto` can offload for speed.

    Nothing is added with asynchronous checkpoints, with which the Trainer refuses to offload.
    """
    if gpu is None or hardware.saves_asynchronously:
        return inputs
    return inputs._replace(
        gpu=with_known_speed(gpu),
        spare_host=SPARE_HOST_SHARE * host_bytes / hardware.devices,
    )


def use_forecast(forecast: Forecast, algo: Trainee, data: RolloutData) -> None:
    """Fills in the "auto" arguments of algorithm and data module from the memory estimate."""
    data.forecast = forecast
    data.tokens_per_microbatch = forecast.tokens
    data.needs_offload = forecast.offloaded > 0
    if algo.has_auto_microbatches:
        algo.tokens_per_microbatch = forecast.tokens
    if algo.policy_source.options.get("gradient_checkpointing") == "auto":
        algo.policy_source.set_option("gradient_checkpointing", forecast.inputs.setting.recompute)


def estimate_memory(cfg: Settings, given: Given, assumptions: Assumptions) -> Forecast:
    """Estimates a run's memory on an assumed device, and resolves its GPU layout.

    It does not raise an error if the run does not fit.
    """
    model = assumed_model(cfg, assumptions)
    workload, line = resolve_layout(cfg, given, describe_workload(cfg, given), model, assumptions)
    forecast = forecast_memory(read_inputs(workload, model, assumptions))
    replace_auto(cfg, dict.fromkeys(TENSOR_PARALLEL, forecast.inputs.engine.parallel))
    return forecast._replace(layout_line=line)


def estimate_layouts(cfg: Settings, given: Given, assumptions: Assumptions) -> list[Forecast]:
    """Returns a memory estimate for each GPU layout (sharding, tensor parallel) that fits.

    Only the combinations that `auto` could choose are included.
    """
    workload = with_gpu(describe_workload(cfg, given), assumptions.gpu)
    if not has_layouts(workload, assumptions):
        return []
    model = assumed_model(cfg, assumptions)
    read = partial(read_inputs, model=model, machine=assumptions)
    return LayoutSearch(cfg, given, workload, model, assumptions, read).all_layouts()


def assumed_model(cfg: Settings, assumptions: Assumptions) -> PreTrainedModel:
    trust = cfg.model.trust_remote_code
    config = assumptions.read_config(cfg.model.path, trust)
    return empty_model(config, trust, cfg.model.get("images"))


def describe_workload(cfg: Settings, given: Given = SETTINGS_ONLY) -> Workload:
    """Collects everything that a run's memory use depends on.

    The algorithm is constructed if it is not given, because only the instance shows what a subclass
    has changed.
    """
    algo = build_algorithm(cfg) if given.algo is None else given.algo
    workload = Workload(
        algo=algo,
        policy_options=algo.policy_source.options or to_container(cfg.model, resolve=True),
        hardware=given.hardware or configured_hardware(cfg),
        max_prompt_tokens=cfg.datamodule.max_prompt_tokens,
        max_response_tokens=cfg.datamodule.max_response_tokens,
        generation=None if is_supervised(cfg) else describe_generation(cfg, given),
        has_suites=bool(value_at(cfg, "eval")),
        val_response_tokens=val_response_tokens(cfg),
        has_agent=is_agent_node(value_at(cfg, "environment")),
        has_environment=given.environment is not None or bool(value_at(cfg, "environment")),
        frozen_names=frozen_names(algo),
    )
    if workload.hardware.devices * workload.hardware.num_nodes == 1:
        return workload
    # DeepSpeed counts as installed, since a user who is advised to use it can install it.
    obstacles = strategy_obstacles(cfg, workload, has_deepspeed=True)
    return workload._replace(refused_shardings=tuple(obstacles))


def frozen_names(algo: Trainee) -> frozenset[str]:
    """Returns the names of the policy's weights that the user has frozen."""
    source = algo.policy_source
    if source.model is not None:
        weights = source.model.named_parameters()
        return frozenset(name for name, weight in weights if not weight.requires_grad)
    folder = local_folder(source.path) if source.path else None
    return listed_as_frozen(folder) if folder else frozenset()


def val_response_tokens(cfg: Settings) -> int:
    """Returns the largest response token limit set for validation or a benchmark, or 0."""
    suites = (value_at(cfg, "eval") or {}).values()
    limits = [suite.get("max_response_tokens") for suite in suites if suite]
    limits.append(cfg.datamodule.get("val_max_response_tokens"))
    return max(filter(None, limits), default=0)


def described_sampler(cfg: Settings, given: Given = SETTINGS_ONLY) -> Sampler | None:
    """Returns the given sampler, or constructs the one that the settings describe.

    The estimates read the instance, because the settings lack the defaults of a user's class. The
    result is None if the run has no sampler or its arguments are refused, which the start reports.
    """
    sampler = given.sampler
    if sampler is None and cfg.get("sampler") and not is_supervised(cfg):
        with suppress(UserError):
            sampler = build(cfg.sampler)
    return sampler if isinstance(sampler, Sampler) else None


def describe_generation(cfg: Settings, given: Given) -> Generation:
    data = cfg.datamodule
    sampler = described_sampler(cfg, given) or Sampler()
    check_step_ratio(sampler)
    return Generation(
        responses_per_step=data.responses_per_step,
        largest_step=largest_step(sampler, data.responses_per_step),
        val_responses=data.val_responses,
        engine=cfg.engine,
        reward=all_reward_parts(cfg),
        norm_of=sampler.norm_of if sampler.needs == "norms" else None,
        prefetch=cfg.pipeline != "none",
        partial_rollout_tokens=data.get("partial_rollout_tokens"),
        offload_trainer=data.get("offload_trainer", "auto"),
        max_staleness=data.get("max_staleness", 0),
        max_oversampling=sampler.max_oversampling,
        responses_per_prompt=data.responses_per_prompt,
        pilots=sampler.pilots * data.prompts_per_epoch,
        mask_size=mean_mask_size(data.get("top_k", 0), data.get("top_p", 1.0)),
    )
