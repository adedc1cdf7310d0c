"""The log-prob mismatch of engine and trainer in bfloat16, with and without a float32 head.

    rlzoo bench half_precision

It compares rounded logits and no importance weights with the defaults of a GPU. For each seed,
`engine=transformers` samples responses, and policy and reference score them as in the first update
of a run in bf16-mixed. The last line is JSON with, for each variant,

    gap: for each seed, the mean |trainer - engine| log-prob of the sampled tokens, nats;
    first_kl: for each seed, the KL of the policy to the reference, nats a token;
    passes: scoring and training passes over each trained token, in the second step of GRPO with a
        KL penalty. This run has the tiny policy, since a CPU's backward pass in bfloat16 is slow.
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from lightning import Trainer

import rlzoo
from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.transformers import TransformersEngine
from rlzoo.learning.losses import kl_to_reference
from rlzoo.logs.loggers import read_rows
from rlzoo.models.gather import match_policy_precision
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer
from rlzoo.models.vocabulary import use_float32_output
from rlzoo.types import BatchRow, collate

VARIANTS: dict[str, dict[str, Any]] = {
    "rounded": {"algo.head_dtype": "model", "algo.tis_cap": None},
    "float32": {"algo.head_dtype": "float32", "algo.tis_cap": "auto"},
}
QUESTION = "A train goes 47 km in 3 hours. How far does it go in 10 hours? Explain each step."
NUM_RESPONSES = 8  # of each seed
RESPONSES_PER_STEP = 8
TINY_RUN: dict[str, Any] = {
    "engine": "transformers",
    "sampler": "uniform",
    "trainer.precision": "bf16-mixed",
    "algo.kl_coef": 0.01,
    "algo.updates": 1,
    "data.num_train": 8,
    "data.num_val": 1,
    "datamodule.prompts_per_epoch": 4,
    "datamodule.responses_per_prompt": 4,
    "datamodule.responses_per_step": RESPONSES_PER_STEP,
    "limits.max_responses": 2 * RESPONSES_PER_STEP,
    "datamodule.max_response_tokens": 4,
    "num_threads": 1,
    "logger": "csv",
    "report": False,
    **{f"callbacks.{name}": None for name in ("validation", "checkpoint", "export")},
}


def parity_reward(completion_ids: list[list[int]], **_: object) -> list[float]:
    """Returns rewards that differ within groups, whatever the model answers."""
    return [float(sum(ids) % 2) for ids in completion_ids]


def count_passes(variant: str) -> float:
    """Returns the passes over each trained token in a run's second rollout step. The first always
    has one more, which compares the engine with the trainer."""
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(folder, "run")
        rlzoo.train(reward=parity_reward, run_dir=str(run_dir), **TINY_RUN | VARIANTS[variant])
        *_, first, second = read_rows(run_dir / "ledger.csv")
    columns = ("forward/scoring", "forward/training")
    scoring, training = (float(second[name]) - float(first[name]) for name in columns)
    return round((scoring + training) / training, 2)


class Models:
    """The policy, the reference and the engine, as a run in bf16-mixed has them at its start."""

    def __init__(self, path: str) -> None:
        tokenizer = load_tokenizer(path)
        chat = [{"role": "user", "content": QUESTION}]
        text = tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        self.prompt = tuple(tokenizer.encode(str(text), add_special_tokens=False))
        self.policy = load_policy(path)
        self.reference = load_policy(path).requires_grad_(False)
        self.trainer = Trainer(accelerator="cpu", precision="bf16-mixed", logger=False)
        match_policy_precision(self.reference, self.trainer)
        end_ids = eos_token_ids(path, tokenizer)
        self.engine = TransformersEngine(
            partial(load_policy, path), end_ids, end_ids[0], device="cpu", precision="bf16-mixed"
        )
        self.engine.load_weights(self.engine.weights.items(), version=0)

    def use_float32_head(self, enabled: bool) -> None:
        self.engine.use_float32_head(enabled)
        for model in (self.policy, self.reference):
            use_float32_output(model.get_output_embeddings(), enabled)

    @torch.no_grad()
    def measure(self, seed: int, num_tokens: int) -> tuple[float, float]:
        """Returns the gap and the KL of one seed's responses."""
        seeds = tuple(range(seed * NUM_RESPONSES, (seed + 1) * NUM_RESPONSES))
        params = SamplingParams(max_response_tokens=num_tokens)
        (responses,) = self.engine.generate([Request(self.prompt, seeds)], params, 0)
        batch = collate([BatchRow(self.prompt, response.token_ids) for response in responses])
        with self.trainer.precision_plugin.forward_context():
            logprobs = response_scores(self.policy, batch, 1.0).logprobs
            ref_logprobs = response_scores(self.reference, batch, 1.0).logprobs
        engine_logprobs = torch.cat([response.logprobs for response in responses])
        mask = batch.response_mask
        gap = (logprobs[mask] - engine_logprobs).abs().mean()
        kl = kl_to_reference(logprobs, ref_logprobs, mask / mask.sum())
        return round(float(gap), 4), float(kl)


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench half_precision", description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--tokens", type=int, default=48, help="of the longest response")
    args = parser.parse_args(argv)
    models = Models(args.model)
    results: dict[str, Any] = {}
    for variant in VARIANTS:
        models.use_float32_head(variant == "float32")
        gaps, kls = zip(*(models.measure(seed, args.tokens) for seed in args.seeds), strict=True)
        results[variant] = {"gap": gaps, "first_kl": kls, "passes": count_passes(variant)}
    print(json.dumps(results))
