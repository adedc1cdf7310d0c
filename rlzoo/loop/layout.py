"""Keeps the automatically chosen memory settings the same on all machines and after a resume.

Examples are tensor parallelism and the microbatch size. `rlzoo run` and `rlzoo.train` read the
checkpoint before they choose these settings. A plain Trainer reads it only after the components are
built, so this module changes them before the engine starts.
"""

from typing import Any

from rlzoo.config.assembly.layout import recorded_parallel
from rlzoo.config.assembly.memory import forecast_resumed, use_forecast, with_unfused_norms
from rlzoo.config.assembly.trainer import with_settings
from rlzoo.config.records import Record
from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError
from rlzoo.loop.out_of_memory import MemoryGuard
from rlzoo.memory.forecast import Forecast
from rlzoo.memory.inputs import with_tensor_parallel
from rlzoo.memory.layouts import layout_of
from rlzoo.memory.offload import NoOffload, Offload
from rlzoo.memory.reductions import leeway_of
from rlzoo.models.checkpoints import run_state
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.ranks import all_gather


def describe_layout(forecast: Forecast) -> str:
    """Returns, as text, the memory settings that determine a rank's collective operations."""
    inputs = forecast.inputs
    text = str(layout_of(inputs))
    if inputs.setting.sharding in ("zero3", "fsdp"):
        text += f" model.gradient_checkpointing={str(inputs.setting.recompute).lower()}"
    # A rank that offloads needs more weight syncs, in which all ranks must take part.
    return f"{text} offload_trainer={str(forecast.offloaded > 0).lower()}"


def check_same_layout(forecast: Forecast | None) -> None:
    """Raises a UserError if the machines chose incompatible memory settings.

    It compares the settings that `describe_layout` lists. All ranks must call it, and all raise.
    """
    if forecast is None:
        return
    setting = forecast.inputs.setting
    if setting.device != "cuda" or setting.nodes == 1:
        return
    layouts = dict.fromkeys(all_gather(describe_layout(forecast)))
    if len(layouts) > 1:
        raise UserError(
            "The machines differ in their GPUs, their memory or their packages, so auto has chosen"
            f" different layouts: {'; '.join(layouts)}. Set the one that needs the least memory."
        )


def keep_layout(guard: MemoryGuard, data: Any, checkpoint: dict[str, Any]) -> None:
    """Restores the memory settings that `auto` chose when the checkpoint's run started.

    It applies to a plain Trainer on GPUs. All ranks must call it.
    """
    chosen: Forecast | None = getattr(data, "forecast", None)
    if chosen is None or chosen.inputs.setting.device != "cuda":
        return
    recorded = Record.from_dict(run_state(checkpoint)["record"] or {}).settings
    inputs = chosen.inputs
    if inputs.auto_recompute and guard.algo.policy.supports_gradient_checkpointing:
        # Assume that gradient checkpointing is on, as the memory estimate for a new configuration
        # does. The estimate then decides again whether to turn it off.
        inputs = inputs._replace(setting=inputs.setting._replace(recompute=True), free_share=0)
    if not checkpoint.get("fuses_bfloat16_norms"):
        inputs = with_unfused_norms(inputs)
    if (size := recorded_parallel(recorded)) in inputs.parallel_sizes:
        inputs = with_tensor_parallel(inputs, size)
    resumed = forecast_resumed(inputs, recorded)
    if any(all_gather(auto_values(resumed) != auto_values(chosen))):
        change_layout(guard, data, resumed)


def auto_values(forecast: Forecast) -> tuple[object, ...]:
    inputs = forecast.inputs
    return forecast.tokens, forecast.share, inputs.setting.recompute, inputs.engine.parallel


def change_layout(guard: MemoryGuard, data: Any, forecast: Forecast) -> None:
    """Applies the settings from a new memory estimate to the run and to its saved config.

    All ranks must call it.
    """
    algo = guard.algo
    run = guard.run
    inputs = forecast.inputs
    recorded = run.record["settings"]
    use_forecast(forecast, algo, data)
    algo.tokens_per_microbatch = min(all_gather(algo.tokens_per_microbatch))
    guard.leeway = leeway_of(forecast)
    if inputs.setting.recompute:
        algo.policy_source.set_option("gradient_checkpointing", True)
        recorded["model"]["gradient_checkpointing"] = True
        guard.enable_checkpointing()
    # The engine's `tensor_parallel` and `gpu_memory_share` are not set if engine=auto has fallen
    # back to transformers, which has neither setting.
    if inputs.step is not None and capabilities(run.engine).gpu_memory_share is not None:
        values: dict[str, float] = {"tensor_parallel": inputs.engine.parallel}
        if forecast.share is not None:
            values["gpu_memory_share"] = forecast.share
        vars(run.engine).update(values)
        value_at(recorded, inputs.engine.key).update(values)
        data.resolved = with_settings(data.resolved, inputs.engine.key, values)
    data.resolved = data.resolved._replace(forecast=forecast)
    run.offload = NoOffload()
    if data.offloads_trainer:
        run.offload = Offload(algo, run.engine, run.prefetches)
