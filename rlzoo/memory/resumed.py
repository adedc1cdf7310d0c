"""Lets a resumed run keep the values that `auto` chose for its memory settings."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from rlzoo.memory.forecast import (
    FREE_SHARE,
    Forecast,
    exceeding_phase,
    forecast_memory,
    forecast_phases,
)
from rlzoo.memory.inputs import MemoryInputs
from rlzoo.utils.plain_values import value_at


class MemoryChoice(NamedTuple):
    """The memory settings of a run, which its checkpoints record. None is an unknown value."""

    tokens: int | None = None  # tokens per microbatch
    recompute: bool | None = None  # gradient checkpointing
    share: float | None = None  # vLLM's share of a GPU
    offloads: bool | None = None  # `offload_trainer`
    # The devices and the longest sequence with which the run has used these values.
    conditions: str | None = None


def memory_choice(forecast: Forecast) -> MemoryChoice:
    inputs = forecast.inputs
    setting = inputs.setting
    devices = f"{setting.ranks} x {inputs.total:.0f} bytes, {setting.sharding}"
    return MemoryChoice(
        tokens=forecast.tokens,
        recompute=setting.recompute,
        share=forecast.share,
        offloads=forecast.offloaded > 0,
        conditions=f"{devices}, {inputs.longest_generated} tokens",
    )


def forecast_resumed(inputs: MemoryInputs, resumed: Mapping[str, Any]) -> Forecast:
    """Estimates the memory of a resumed run, with its recorded values in place of `auto`.

    On the same devices, they stay whatever the estimate says. Elsewhere, those that do not fit are
    chosen again: first the engine's share and offloading, then the others.

    Args:
        resumed: the settings in the checkpoint, with the fields of `MemoryChoice` under "memory".
    """
    recorded = recorded_choice(inputs, resumed)
    for choice in (recorded, recorded._replace(share=None, offloads=None)):
        forecast = forecast_with(inputs, choice)
        if has_run_before(forecast, resumed) or exceeding_phase(forecast) is None:
            return forecast
    return forecast_memory(inputs)


def has_run_before(forecast: Forecast, resumed: Mapping[str, Any]) -> bool:
    """Returns whether the resumed run has trained with these memory settings on such devices."""
    return resumed.get("memory") == memory_choice(forecast)._asdict()


def recorded_choice(inputs: MemoryInputs, resumed: Mapping[str, Any]) -> MemoryChoice:
    """Returns a checkpoint's memory choice, or else derives one from its other settings."""
    if memory := resumed.get("memory"):
        return MemoryChoice(**memory)
    tokens = value_at(resumed, "algo.tokens_per_microbatch")
    recompute = value_at(resumed, "model.gradient_checkpointing")
    choice = MemoryChoice(
        tokens=tokens if isinstance(tokens, int) else None,
        recompute=recompute if isinstance(recompute, bool) else None,
    )
    share = value_at(resumed, f"{inputs.engine.key}.gpu_memory_share")
    resident, offloaded = (forecast_phases(inputs, offloads).share for offloads in (False, True))
    if not isinstance(share, float) or resident is None or offloaded is None:
        return choice
    # Offloading leaves the engine a larger share.
    return choice._replace(share=share, offloads=abs(share - offloaded) < abs(share - resident))


def forecast_with(inputs: MemoryInputs, choice: MemoryChoice) -> Forecast:
    """Estimates a run's memory with the known values of `choice` in place of `auto`."""
    engine = inputs.engine
    fixed = inputs._replace(tokens=inputs.tokens or choice.tokens)
    if engine.has_share and engine.share is None:
        fixed = fixed._replace(engine=engine._replace(share=choice.share))
    if inputs.offload_trainer is None and inputs.can_offload:
        fixed = fixed._replace(offload_trainer=choice.offloads)
    if inputs.auto_recompute and inputs.can_recompute and choice.recompute is not None:
        keeps_margin = inputs.setting.sharding != "ddp" and not choice.recompute
        fixed = fixed._replace(
            setting=inputs.setting._replace(recompute=choice.recompute),
            auto_recompute=False,
            free_share=FREE_SHARE if keeps_margin else 0,
        )
    forecast = forecast_memory(fixed)
    # The settings stay `auto`, so that the run may still reduce them if memory runs out.
    chosen = forecast.inputs
    automatic = inputs._replace(setting=chosen.setting, free_share=chosen.free_share)
    return forecast._replace(inputs=automatic)
