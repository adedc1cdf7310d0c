"""What an engine can do beyond the protocol `Engine`."""

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

from transformers import PreTrainedModel

from rlzoo.engines.base import EngineSetup
from rlzoo.errors import UserError
from rlzoo.utils.introspection import VARIADIC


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
        dtype: the number format that it computes in. Servers tell theirs when the engine wakes.
        dtype_advice: what a user does if float16 overflows.
        follow: gets the policy before the engine starts.
        use_float32_head: gets whether logits leave the head in float32, before the engine starts.
        start_early: starts the engine's processes while the models load; collective.
        reserve_context: gets the tokens of a validation's longest sequence, before the start.
        takes_follow_ups: whether it takes requests while it generates; by default, whether it has
            the parameter `follow_ups`.
        class_name: for messages.
    """

    runs_in_own_process: bool = False
    asleep: bool | None = None
    tensor_parallel: int = 1
    max_rows: int | None = None
    kv_cache_gb: float | None = None
    gpu_memory_share: float | None = None
    kv_cache_dtype: str = "auto"
    speculative_method: str | None = None
    dtype: str = "float32"
    dtype_advice: str = "run the engine in bfloat16 or float32"
    follow: Callable[[PreTrainedModel], None] | None = None
    use_float32_head: Callable[[bool], None] | None = None
    start_early: Callable[[EngineSetup], None] | None = None
    reserve_context: Callable[[int], None] | None = None
    takes_follow_ups: bool = True
    class_name: str = "Engine"


def capabilities(engine: object) -> Capabilities:
    """The present values of an engine, or those that its class declares."""
    defaults = Capabilities(
        runs_in_own_process=getattr(engine, "beside", False),  # its former name
        takes_follow_ups=has_follow_ups_parameter(engine),
        class_name=getattr(engine, "__name__", type(engine).__name__),
    )
    values: dict[str, Any] = {
        name: getattr(engine, name, default) for name, default in defaults._asdict().items()
    }
    return Capabilities(**values)


def has_follow_ups_parameter(engine: object) -> bool:
    """True also for an engine that is not built yet and has no class to ask."""
    generate = getattr(engine, "sample_responses", None) or getattr(engine, "generate", None)
    if generate is None:
        return True
    parameters = inspect.signature(generate).parameters
    return "follow_ups" in parameters or any(x.kind in VARIADIC for x in parameters.values())


def check_takes_episodes(engine: object) -> None:
    """Raises a UserError if ranks share the engine, which then cannot serve further turns."""
    if (size := capabilities(engine).tensor_parallel) > 1:
        raise UserError(
            f"engine.tensor_parallel={size}: with tools, processes that share an engine would send"
            " it different requests. Set engine=vllm_server."
        )
