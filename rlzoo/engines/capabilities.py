"""What an engine can do beyond the protocol `Engine`."""

from collections.abc import Callable
from typing import Any, NamedTuple

from transformers import PreTrainedModel

from rlzoo.engines.base import EngineSetup


class Capabilities(NamedTuple):
    """The optional attributes of an engine, with the values for one that lacks them.

    Attributes:
        runs_in_own_process: whether it can generate while the policy trains.
        asleep: whether `sleep` has freed its GPU memory; None if it does not tell.
        tensor_parallel: the ranks that share it, and must send it the same requests.
        max_rows: the responses that it generates at once, in order of arrival.
        kv_cache_gb, gpu_memory_share: the settings that limit its GPU memory.
        kv_cache_dtype: "auto" is the type of the weights.
        speculative_method: of speculative decoding. Servers tell theirs when the engine wakes.
        dtype_advice: what a user does if float16 overflows.
        follow: gets the policy before the engine starts.
        start_early: starts the engine's processes while the models load; collective.
        reserve_context: gets the tokens of a validation's longest sequence, before the start.
    """

    runs_in_own_process: bool = False
    asleep: bool | None = None
    tensor_parallel: int = 1
    max_rows: int | None = None
    kv_cache_gb: float | None = None
    gpu_memory_share: float | None = None
    kv_cache_dtype: str = "auto"
    speculative_method: str | None = None
    dtype_advice: str = "run the engine in bfloat16 or float32"
    follow: Callable[[PreTrainedModel], None] | None = None
    start_early: Callable[[EngineSetup], None] | None = None
    reserve_context: Callable[[int], None] | None = None


def capabilities(engine: object) -> Capabilities:
    """The present values of an engine, or those that its class declares."""
    defaults = Capabilities(runs_in_own_process=getattr(engine, "beside", False))  # its former name
    values: dict[str, Any] = {
        name: getattr(engine, name, default) for name, default in defaults._asdict().items()
    }
    return Capabilities(**values)
