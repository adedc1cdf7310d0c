"""Compares the estimate's decoding steps and recomputed tokens with those of vLLM's scheduler.

    python -m experiments.layouts.scheduler

The scheduler runs on a CPU without a model. It gets the responses that the estimate assumes for one
engine, and the cache that the forecast gives that engine.
"""

from typing import Any, NamedTuple

import torch
import vllm
from vllm import SamplingParams
from vllm.config import CacheConfig, ModelConfig, SchedulerConfig, VllmConfig
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from experiments.layouts.runs import (
    COMMAND,
    LONG_RESPONSES,
    markdown,
    model_folder,
    planned_run,
    write_result,
)
from rlzoo.cli.plan import plan_run
from rlzoo.memory.forecast import Forecast
from rlzoo.memory.formulas import paged_token
from rlzoo.memory.speed import BLOCK_TOKENS, engine_schedule, segments

CASES = {
    "Qwen2.5-7B": [("deepspeed_zero2", 1), ("deepspeed_zero3", 1), ("fsdp", 2)],
    "Qwen2.5-14B": [("deepspeed_zero3", 1), ("fsdp", 1), ("deepspeed_zero3", 4)],
}
BATCHED_TOKENS = 16_384  # This is vLLM's default on an H100.
HEADER = (
    *("model", "strategy", "GPUs of an engine", "cache, GB"),
    *("steps, vLLM", "estimate", "error", "recomputed tokens, vLLM", "estimate", "error"),
)


class Counts(NamedTuple):
    steps: int
    recomputed: int


def make_scheduler(model: str, forecast: Forecast) -> Scheduler:
    inputs = forecast.inputs
    num_blocks = int(forecast.cache / paged_token(inputs.shape, 2) / BLOCK_TOKENS)
    config = VllmConfig(
        model_config=ModelConfig(
            str(model_folder(model)), skip_tokenizer_init=True, max_model_len=inputs.longest
        ),
        scheduler_config=SchedulerConfig(
            max_num_seqs=inputs.engine.max_num_seqs,
            max_num_batched_tokens=BATCHED_TOKENS,
            max_model_len=inputs.longest,
            is_encoder_decoder=False,
            policy="priority" if inputs.engine.parallel == 1 else "fcfs",  # as in `VLLMEngine`
            async_scheduling=False,
        ),
        cache_config=CacheConfig(block_size=BLOCK_TOKENS, enable_prefix_caching=True),
    )
    config.cache_config.num_gpu_blocks = num_blocks
    layer = FullAttentionSpec(
        block_size=BLOCK_TOKENS, num_kv_heads=1, head_size=1, dtype=torch.bfloat16
    )
    cache = KVCacheConfig(num_blocks, [], [KVCacheGroupSpec(["layer"], layer)])
    return Scheduler(config, cache, StructuredOutputManager(config), block_size=BLOCK_TOKENS)


def add_requests(scheduler: Scheduler, forecast: Forecast) -> None:
    """Adds a request for each response. Those of a group have the same prompt."""
    work = forecast.inputs.step
    init_none_hash(sha256)
    hasher = get_request_block_hasher(BLOCK_TOKENS, sha256)
    for index, response in enumerate(segments(work)):
        request = Request(
            request_id=str(index),
            prompt_token_ids=[index // work.group] * round(work.prompt),
            sampling_params=SamplingParams(max_tokens=response.new, ignore_eos=True),
            pooling_params=None,
            block_hasher=hasher,
            arrival_time=float(index),
        )
        scheduler.add_request(request)


def run_to_end(scheduler: Scheduler) -> Counts:
    """Counts the steps, and the tokens of a request that are computed for a second time."""
    steps = 0
    recomputed = 0
    computed: dict[str, int] = {}
    while scheduler.has_unfinished_requests():
        output = scheduler.schedule()
        steps += 1
        sampled: list[Any] = []
        for name, count in output.num_scheduled_tokens.items():
            request = scheduler.requests[name]
            end = request.num_computed_tokens
            recomputed += max(0, min(end, computed.get(name, 0)) - (end - count))
            computed[name] = max(end, computed.get(name, 0))
            # Each response repeats a token of its own, so that no two share blocks.
            sampled.append([int(name)] if end >= request.num_tokens else [])
        names = list(output.num_scheduled_tokens)
        positions = {name: index for index, name in enumerate(names)}
        scheduler.update_from_output(output, ModelRunnerOutput(names, positions, sampled))
    return Counts(steps, recomputed)


def compare(model: str, strategy: str, size: int) -> tuple[Forecast, Counts, Counts]:
    """Returns the forecast of a layout, vLLM's counts and the estimate's."""
    layout = (f"strategy={strategy}", f"engine.tensor_parallel={size}")
    cfg = planned_run(model, *COMMAND, *LONG_RESPONSES, "plan=h100", *layout)
    forecast = plan_run(cfg, mean_lengths=()).memory
    inputs = forecast.inputs
    estimate = engine_schedule(
        inputs.step, inputs.shape, forecast.cache, inputs.engine.max_num_seqs
    )
    scheduler = make_scheduler(model, forecast)
    add_requests(scheduler, forecast)
    return forecast, run_to_end(scheduler), Counts(estimate.steps.total(), estimate.recomputed)


def beside(real: int, estimated: int) -> list[str]:
    return [f"{real:,}", f"{estimated:,}", f"{estimated / real - 1:+.1%}" if real else ""]


def main() -> None:
    rows = []
    orders = []
    for model, layouts in CASES.items():
        results = [compare(model, *layout) for layout in layouts]
        for (strategy, size), (forecast, real, estimated) in zip(layouts, results, strict=True):
            cells = [model, f"`{strategy}`", str(size), f"{forecast.cache / 1e9:.1f}"]
            cells += beside(real.steps, estimated.steps)
            rows.append(cells + beside(real.recomputed, estimated.recomputed))
        for field in Counts._fields:
            by_vllm = sorted(results, key=lambda result: getattr(result[1], field))
            orders.append(by_vllm == sorted(results, key=lambda result: getattr(result[2], field)))
    verdict = "the same order" if all(orders) else "ANOTHER order"
    text = (
        f"One engine's share of a rollout step with `{' '.join(LONG_RESPONSES[:4])}` on eight H100,"
        f" in the scheduler of vLLM {vllm.__version__}.\n\n{markdown(HEADER, rows)}\n"
        f"By steps and by recomputed tokens, the estimate gives each model's layouts {verdict}.\n"
    )
    write_result("scheduler", "The estimate beside vLLM's scheduler", text)


if __name__ == "__main__":
    main()
