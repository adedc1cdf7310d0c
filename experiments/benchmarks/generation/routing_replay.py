"""What `algo.routing_replay` changes in a pretrained mixture of experts in bfloat16.

    rlzoo bench routing_replay gap
    rlzoo bench routing_replay training

`gap`: for each seed, `engine=transformers` samples responses, and the trainer scores them with its
own experts and with the engine's. The last line is JSON with, for each seed,

    own, replayed: the mean |trainer - engine| log-prob of the sampled tokens, nats;
    differing: the share of choices in which the trainer would have taken other experts.

`training`: GRPO with LoRA and replay continues phrases such as "She bought" with two tokens, and is
rewarded for a digit. The last line is JSON with the metrics of each rollout step, for each seed.
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import torch

import rlzoo
from rlzoo.engines.base import Request, Response, SamplingParams
from rlzoo.engines.transformers import TransformersEngine
from rlzoo.logs.loggers import read_rows
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.models.routing_check import set_routing_replay
from rlzoo.models.routing_replay import counting_choices, take_routing_metrics
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer
from rlzoo.models.vocabulary import use_float32_output
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo.types.routes import Routes

QUESTION = "A train goes 47 km in 3 hours. How far does it go in 10 hours? Explain each step."
NUM_RESPONSES = 8  # of each seed
SUBJECTS = ("She", "He", "We", "They", "Tom", "Anna", "I", "You")
VERBS = ("bought", "sold", "counted", "needs", "has", "ordered", "lost", "ate")
RESPONSES_PER_STEP = 32
TRAINING: dict[str, Any] = {
    "algo.routing_replay": True,
    "engine": "transformers",
    "sampler": "uniform",
    "model.dtype": "bfloat16",
    "trainer.precision": "bf16-mixed",
    "lora": {"r": 8},
    "lr": 3e-4,
    "algo.scheduler": None,
    "algo.updates": 1,
    "data/template": "raw",
    "datamodule.prompts_per_epoch": 4,
    "datamodule.responses_per_prompt": 8,
    "datamodule.responses_per_step": RESPONSES_PER_STEP,
    "datamodule.max_prompt_tokens": 16,
    "datamodule.max_response_tokens": 2,
    "num_threads": 1,
    "logger": "csv",
    "report": False,
    **{f"callbacks.{name}": None for name in ("validation", "checkpoint", "export")},
}
METRICS = ("reward", "routing/differing", "logprob_gap/mean")


class Models:
    """The policy and the engine in bfloat16, both with the float32 head of a run on a GPU."""

    def __init__(self, path: str) -> None:
        tokenizer = load_tokenizer(path)
        self.prompt = tuple(tokenizer.encode(f"Question: {QUESTION}\nAnswer:"))
        load = partial(load_policy, path, dtype="bfloat16")
        self.policy = load()
        use_float32_output(self.policy.get_output_embeddings(), True)
        set_routing_replay(self.policy, True)
        end_ids = eos_token_ids(path, tokenizer)
        self.engine = TransformersEngine(load, end_ids, end_ids[0], device="cpu")
        self.engine.use_float32_head(True)
        self.engine.use_routes(True)
        self.engine.load_weights(self.engine.weights.items(), version=0)

    def row(self, response: Response) -> BatchRow:
        assert response.prompt_routes is not None
        routes = Routes(response.prompt_routes, response.per_token["routes"])
        values = {"engine_logprobs": response.logprobs}
        return BatchRow(self.prompt, response.token_ids, values, routes=routes)

    @torch.no_grad()
    def gap(self, batch: RolloutBatch) -> float:
        logprobs = response_scores(self.policy, batch, 1.0).logprobs
        return float((logprobs - batch.engine_logprobs)[batch.response_mask].abs().mean())

    def measure(self, seed: int, num_tokens: int) -> dict[str, float]:
        seeds = tuple(range(seed * NUM_RESPONSES, (seed + 1) * NUM_RESPONSES))
        request = Request(self.prompt, seeds, is_training=True)
        params = SamplingParams(max_response_tokens=num_tokens)
        (responses,) = self.engine.generate([request], params, 0)
        batch = collate([*map(self.row, responses)])
        with counting_choices(self.policy):
            figures = {"own": self.gap(batch.without_routes()), "replayed": self.gap(batch)}
        figures["differing"] = take_routing_metrics(self.policy)["routing/differing"]
        return {name: round(value, 4) for name, value in figures.items()}


def has_digit(completions: list[str], **_: object) -> list[float]:
    return [float(any(map(str.isdigit, text))) for text in completions]


def train(path: str, seed: int, num_steps: int) -> dict[str, list[float]]:
    phrases = [" ".join(words) for words in product(SUBJECTS, VERBS)]
    settings = TRAINING | {"seed": seed, "limits.max_responses": num_steps * RESPONSES_PER_STEP}
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(folder, "run")
        rlzoo.train(model=path, data=phrases, reward=has_digit, run_dir=str(run_dir), **settings)
        rows = read_rows(run_dir / "metrics.csv")
    return {name: [round(float(row[name]), 4) for row in rows if row.get(name)] for name in METRICS}


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench routing_replay", description=__doc__)
    parser.add_argument("part", choices=["gap", "training"])
    parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--tokens", type=int, default=32, help="of the longest response in `gap`")
    parser.add_argument("--steps", type=int, default=8, help="rollout steps of `training`")
    args = parser.parse_args(argv)
    if args.part == "training":
        print(json.dumps({seed: train(args.model, seed, args.steps) for seed in args.seeds}))
        return
    models = Models(args.model)
    print(json.dumps({seed: models.measure(seed, args.tokens) for seed in args.seeds}))
