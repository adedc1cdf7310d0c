"""`rlzoo bench state_cache`: engine=transformers on a random Qwen3.5, with and without its cache.

The prompts have different lengths, and every response has all its tokens. Both ways run alternately
in one process, and are measured in processor time. The last line is JSON with
    speedup: seconds of whole passes over seconds with the cache; _low and _high of the repeats;
    cache_s, whole_passes_s: median seconds;
    logprob_gap: largest difference between a log-prob of the cache and the trainer's, nats.
"""

import argparse
import copy
import json
import time
from collections.abc import Sequence
from functools import partial
from statistics import median
from typing import Any

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, PreTrainedModel, Qwen3_5TextConfig

from rlzoo.engines.base import Request, Response, SamplingParams
from rlzoo.engines.transformers.decoding import RecomputingDecoder
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo_bench.helpers._interleaved import figures, interleaved, ratio

PROMPT_TOKENS = (5, 23, 40, 70)
SIZES: dict[str, Any] = {  # three layers of Gated DeltaNet and one of attention
    "vocab_size": 512,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "initializer_range": 0.05,  # so that log-probs are far from uniform
}


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench state_cache")
    parser.add_argument("--tokens", type=int, default=256, help="of each response")
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args(argv)
    policy = random_policy()
    cached = engine_with(policy)
    recomputing = engine_with(policy)
    recomputing.decoder = RecomputingDecoder
    runs = {
        "cache": partial(generate, cached, arguments.tokens),
        "whole_passes": partial(generate, recomputing, arguments.tokens),
    }
    seconds = interleaved(runs, arguments.repeats, time.process_time)
    line = figures("speedup", ratio(seconds["whole_passes"], seconds["cache"]))
    line |= {f"{name}_s": round(median(values), 3) for name, values in seconds.items()}
    line["logprob_gap"] = float(logprob_gaps(policy, runs["cache"]()).max())
    print(json.dumps(line))


def random_policy() -> PreTrainedModel:
    torch.manual_seed(0)
    policy: PreTrainedModel = AutoModelForCausalLM.from_config(Qwen3_5TextConfig(**SIZES))
    policy.eval()
    return policy


def engine_with(policy: PreTrainedModel, precision: Any = "32-true") -> TransformersEngine:
    """An engine on the policy's device, whose responses have no end token."""
    factory = partial(copy.deepcopy, policy)
    engine = TransformersEngine(factory, [-1], 0, device=str(policy.device), precision=precision)
    engine.version = 0
    return engine


def prompts() -> list[tuple[int, ...]]:
    return [tuple(range(length, 2 * length)) for length in PROMPT_TOKENS]


def generate(engine: TransformersEngine, num_tokens: int) -> list[Response]:
    """One response to each of `prompts`."""
    requests = [Request(prompt, (seed,)) for seed, prompt in enumerate(prompts())]
    groups = engine.generate(requests, SamplingParams(max_response_tokens=num_tokens), 0)
    return [response for (response,) in groups]


def logprob_gaps(policy: PreTrainedModel, responses: Sequence[Response]) -> Tensor:
    """[tokens] absolute differences to the trainer's log-probs, nats."""
    gaps = []
    for prompt, response in zip(prompts(), responses, strict=True):
        ids = [*prompt, *response.token_ids.tolist()]
        (logprobs,) = sequence_logprobs(policy, [ids], policy.device)
        gaps.append(logprobs[len(prompt) - 1 :].cpu() - response.logprobs)
    return torch.cat(gaps).abs()
