"""The optional features that an engine may offer beyond the `Engine` protocol."""

from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

from transformers import PreTrainedModel

from rlzoo.engines.base import EngineSetup
from rlzoo.errors import UserError
from rlzoo.utils.introspection import VARIADIC
from rlzoo.utils.signatures import call_signature


class Capabilities(NamedTuple):
    """The optional attributes of an engine, with defaults for an engine that lacks them.

    Attributes:
        runs_in_own_process: whether the engine can generate while the policy trains.
        asleep: whether `sleep` has freed the engine's GPU memory; None if the engine does not
            report it.
        tensor_parallel: the number of ranks that share the engine. They must all send it the same
            requests.
        max_rows: how many responses the engine generates at once. It starts the waiting ones
            regardless of their `priority`.
        kv_cache_gb, gpu_memory_share: the settings that limit the engine's GPU memory.
        kv_cache_dtype: the dtype of the KV cache; "auto" means the dtype of the weights.
        speculative_method: the method of speculative decoding, if any. Servers report theirs when
            the engine's `wake` is called.
        dtype: the dtype that the engine computes in. Servers report theirs when the engine's `wake`
            is called.
        dtype_advice: the fix that an error message suggests if float16 overflows.
        follow: a method that is called with the policy before the engine starts.
        use_float32_head: a method that is told, before the engine starts, whether the output head
            should return its logits in float32.
        use_routes: a method that is told, before the engine starts, whether responses to training
            requests should have their experts; see `rlzoo.engines.base.with_routes`.
        start_early: a method that starts the engine's processes while the models load. All ranks
            must call it.
        reserve_context: a method that is called, before the engine starts, with the length in
            tokens of the longest validation sequence.
        takes_follow_ups: whether the engine accepts new requests while it generates. By default,
            this is true if it has the parameter `follow_ups`.
        class_name: the name of the engine's class, for use in messages.
        has_remote_servers: whether the engine may send weights to another machine. If not, a run
            on one node keeps NCCL on the loopback interface. The default is `runs_in_own_process`.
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
    use_routes: Callable[[bool], None] | None = None
    has_remote_servers: bool = False


def capabilities(engine: object) -> Capabilities:
    """Returns the optional features of an engine, which may be an instance or a class.

    They are read from its current attributes. A class has the default in place of a property.
    """
    defaults = Capabilities(
        takes_follow_ups=has_follow_ups_parameter(engine),
        class_name=getattr(engine, "__name__", type(engine).__name__),
        has_remote_servers=attribute_value(engine, "runs_in_own_process", False),
    )
    values: dict[str, Any] = {
        name: attribute_value(engine, name, default) for name, default in defaults._asdict().items()
    }
    return Capabilities(**values)


def attribute_value(engine: object, name: str, default: Any) -> Any:
    value = getattr(engine, name, default)
    return default if isinstance(value, property | cached_property) else value


def has_follow_ups_parameter(engine: object) -> bool:
    """Returns whether the engine's `sample_responses` or `generate` accepts `follow_ups`.

    The result is also True for an engine that is not built yet and has no class to inspect.
    """
    generate = getattr(engine, "sample_responses", None) or getattr(engine, "generate", None)
    if generate is None:
        return True
    parameters = call_signature(generate).parameters
    return "follow_ups" in parameters or any(x.kind in VARIADIC for x in parameters.values())


def check_takes_episodes(engine: object) -> None:
    """Raises a UserError if the engine cannot run multi-turn episodes.

    This is the case if several ranks share the engine.
    """
    if (size := capabilities(engine).tensor_parallel) > 1:
        raise UserError(
            f"engine.tensor_parallel={size}: with tools, the processes that share an engine would"
            " send it conflicting requests. Set engine=vllm_server."
        )
