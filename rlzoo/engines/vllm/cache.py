"""Limits the batches of the in-process vLLM engine to what its KV cache can hold."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from rlzoo.utils.private_names import require_private
from rlzoo.utils.signatures import call_signature

# This method of vLLM's CompilationConfig raises an error if the batch size is too large for the KV
# cache.
CHECK = "resolve_cudagraph_mode_and_sizes"
# The name of a field of vLLM's CompilationConfig that lists the batch sizes of the CUDA graphs for
# decoding. It exists in vLLM 0.36, but not in 0.32.
DECODE_SIZES = "decode_cudagraph_capture_request_sizes"
# During multi-turn episodes, vLLM starts a new response only if this fraction of its KV cache stays
# free, so that earlier turns stay cached. In `rlzoo bench episode_cache`, vLLM computes each token
# 1.5 times on average with a fraction of 0.2, and 2.1 times with 0.1.
EPISODE_WATERMARK = 0.2


@contextmanager
def room_for_prefixes(llm: Any) -> Iterator[None]:
    """Keeps a `vllm.LLM` from starting responses that would fill its KV cache.

    This context is for multi-turn episodes. When the cache is full, vLLM at once gives the blocks
    of a finished turn to the next waiting request. The episode then loses its cached prefix before
    its tool has replied, whatever its priority. vLLM's argument `watermark` prevents this too, but
    it would also shrink the batches of single-turn generation.
    """
    manager = llm.llm_engine.engine_core.engine_core.scheduler.kv_cache_manager
    before = manager.watermark_blocks
    manager.watermark_blocks = int(EPISODE_WATERMARK * manager.block_pool.num_gpu_blocks)
    try:
        yield
    finally:
        manager.watermark_blocks = before


@contextmanager
def batches_within_cache(on_limit: Callable[[int], None]) -> Iterator[None]:
    """Limits vLLM's CUDA graphs, at startup, to batch sizes that fit in its KV cache.

    This context is used only if the user has not set `max_num_seqs`.

    With recurrent layers, each response holds one block of the cache for its state. vLLM measures
    the number of blocks only after it has sized its buffers by `max_num_seqs`. If there are fewer
    blocks than that, it refuses to capture CUDA graphs (vLLM issue 49064). Its scheduler starts a
    response only if there are blocks for it, so only the captured batches have to be smaller.

    Args:
        on_limit: called with the number of cache blocks, if that is below `max_num_seqs`.
    """
    from vllm.config import CompilationConfig

    require_private(CompilationConfig, CHECK, "vLLM")
    check = getattr(CompilationConfig, CHECK)

    def check_within_cache(config: Any, *args: Any, **kwargs: Any) -> Any:
        call = call_signature(check).bind(config, *args, **kwargs)
        call.apply_defaults()
        cache = call.arguments["kv_cache_config"]
        is_final = cache is not None and not call.arguments["is_profiling"]
        is_limiting = is_final and cache.has_mamba_layers and config.cudagraph_capture_sizes
        if is_limiting and cache.num_blocks < call.arguments["max_num_reqs"]:
            limit_captured_batches(config, cache.num_blocks)
            call.arguments["max_num_reqs"] = cache.num_blocks
            on_limit(cache.num_blocks)
        return check(*call.args, **call.kwargs)

    setattr(CompilationConfig, CHECK, check_within_cache)
    try:
        yield
    finally:
        setattr(CompilationConfig, CHECK, check)


def limit_captured_batches(config: Any, limit: int) -> None:
    """Removes batch sizes above `limit` from the CUDA graph sizes in a `CompilationConfig`."""

    def within_limit(sizes: list[int]) -> list[int]:
        return [size for size in sizes if size <= limit] or [limit]

    if (sizes := getattr(config, DECODE_SIZES, None)) is not None:
        setattr(config, DECODE_SIZES, sizes and within_limit(sizes))
    else:
        # vLLM 0.32 has a single list of CUDA graph sizes for both decoding and prefill. These sizes
        # count tokens.
        config.cudagraph_capture_sizes = within_limit(config.cudagraph_capture_sizes)
        config.max_cudagraph_capture_size = max(config.cudagraph_capture_sizes)
