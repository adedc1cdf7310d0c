"""Time and memory of the bookkeeping of partial rollouts, against the length of the responses.

    rlzoo bench long_responses

A small random model without an end token generates responses of each length, in `--segments`
rollout steps. Bookkeeping is everything but the engine: requests, joining segments, the exchange of
groups, decoding for the reward, the state for a checkpoint and the file of rollouts.

The last line is JSON with a value for each length:
    seconds, engine_seconds: processor time of the bookkeeping, and of the engine;
    held_bytes: the open groups between two steps, at most; a checkpoint holds the same;
    request_bytes: the requests of a step, at most;
and `exponent_NAME`, the slope of log NAME over log length from the first to the last; 1 is linear.
"""

import argparse
import io
import json
import math
import tempfile
import time
import tracemalloc
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from transformers import AutoModelForCausalLM, LlamaConfig, PreTrainedModel

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.data.rollout_files import write_rollouts
from rlzoo.engines.base import OnResponse, Request, Response, SamplingParams
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import check_at_least
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.partial import PartialRollouts
from rlzoo.rollouts.segments import next_requests
from rlzoo.samplers import Uniform
from rlzoo.types import Prompt

GROUP = 4  # responses to a prompt
PROMPT = tuple(range(3, 19))


class TimedEngine(TransformersEngine):
    """Counts its processor seconds, without those of the function that gets the responses."""

    seconds = 0.0

    def sample_responses(
        self, requests: Sequence[Request], params: SamplingParams, add: OnResponse, *_: Any
    ) -> None:
        def add_untimed(request: int, index: int, response: Response) -> None:
            self.seconds += time.thread_time()
            add(request, index, response)
            self.seconds -= time.thread_time()

        self.seconds -= time.thread_time()
        super().sample_responses(requests, params, add_untimed)
        self.seconds += time.thread_time()


def random_model(vocabulary: int, length: int) -> PreTrainedModel:
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    positions = {"max_position_embeddings": len(PROMPT) + length}
    config = LlamaConfig.from_dict(
        {"vocab_size": vocabulary, "num_attention_heads": 1} | sizes | positions
    )
    model: PreTrainedModel = AutoModelForCausalLM.from_config(config)
    return model


def text_length(completions: list[str], **_: Any) -> list[float]:
    return [len(text) % 7 / 10 for text in completions]


def request_bytes(partial: PartialRollouts, params: SamplingParams, segment_tokens: int) -> int:
    """Bytes of the requests that continue the open groups."""
    tracemalloc.start()
    requests = [next_requests(group, params, segment_tokens) for group in partial.groups]
    size = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    del requests
    return size


def measure(length: int, segments: int, num_prompts: int, folder: Path) -> dict[str, float]:
    """The figures of responses with `length` tokens."""
    tokenizer = load_tokenizer("tiny")
    model = random_model(len(tokenizer), length)
    engine = TimedEngine(lambda: random_model(len(tokenizer), length), [-1], 0, device="cpu")
    engine.load_weights(model.named_parameters(), 0)
    params = SamplingParams(max_response_tokens=length)
    bars = ProgressBars(enabled=False)
    reward = as_reward(text_length)
    generator = RolloutGenerator(engine, reward, tokenizer, params, Ledger(), bars, seed=0)
    prompts = [Prompt(f"p{i}", "", "", token_ids=PROMPT) for i in range(num_prompts)]
    segment_tokens = math.ceil(length / segments)
    data: Any = SimpleNamespace(
        seed=0,
        rollout_step=0,
        partial_rollout_tokens=segment_tokens,
        sampler=Uniform(),
        next_prompts=lambda: ([], []) if data.rollout_step else (prompts, [GROUP] * num_prompts),
    )
    partial = PartialRollouts()
    seconds = 0.0
    held = requests = 0
    while data.rollout_step == 0 or partial.has_groups:
        start = time.process_time()
        rollouts = partial.generate(generator, data, lambda rollouts: None)
        torch.save(partial.state_dict(), state := io.BytesIO())
        write_rollouts(folder / "step.parquet", rollouts, tokenizer)
        seconds += time.process_time() - start
        held = max(held, state.tell())
        requests = max(requests, request_bytes(partial, params, segment_tokens))
        data.rollout_step += 1
    assert rollouts.lengths.tolist() == [length] * (GROUP * num_prompts)
    reward.close()
    return {
        "seconds": round(seconds - engine.seconds, 4),
        "engine_seconds": round(engine.seconds, 2),
        "held_bytes": held,
        "request_bytes": requests,
    }


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench long_responses", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--lengths", type=int, nargs="+", default=[2500, 5000, 10000])
    parser.add_argument("--segments", type=int, default=4, help="rollout steps of a response")
    parser.add_argument("--prompts", type=int, default=4, help=f"with {GROUP} responses each")
    args = parser.parse_args(argv)
    check_at_least("--segments", args.segments, 2)
    check_at_least("--prompts", args.prompts, 1)
    check_at_least("the number of different --lengths", len({*args.lengths}), 2)
    check_at_least("--lengths", min(args.lengths), args.segments)
    lengths = sorted({*args.lengths})
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        measure(args.segments, args.segments, 1, Path(folder))  # first calls are slow
        rows = [measure(length, args.segments, args.prompts, Path(folder)) for length in lengths]
    figures: dict[str, Any] = {"lengths": lengths}
    figures |= {name: [row[name] for row in rows] for name in rows[0]}
    for name in ("seconds", "held_bytes", "request_bytes"):
        growth = math.log(rows[-1][name] / rows[0][name])
        figures[f"exponent_{name}"] = round(growth / math.log(lengths[-1] / lengths[0]), 2)
    print(json.dumps(figures))
