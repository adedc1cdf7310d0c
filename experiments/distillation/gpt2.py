"""GPT-2 teaches distilgpt2, and the KL divergence of both before and after on other prompts.

    python experiments/distillation/gpt2.py [seed ...]

Each divergence is a mean over the tokens of responses to prompts that were not trained on, from the
full distributions, in nats. "On its own text" is KL(student || teacher) on responses of the
student, which `algo=opd` lowers; "on the teacher's text" is KL(teacher || student) on responses of
GPT-2.
"""

from __future__ import annotations

import sys
from itertools import groupby
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import rlzoo

TEACHER, STUDENT = "openai-community/gpt2", "distilbert/distilgpt2"
PROMPTS = Path(__file__).parents[1] / "sentiment"
NUM_TOKENS = 24  # of a response


@torch.no_grad()
def divergence(writer: Any, reader: Any, prompts: list[str]) -> float:
    """Mean KL(writer || reader) of a token in responses that the writer samples."""
    tokenizer, total, count = AutoTokenizer.from_pretrained(TEACHER), 0.0, 0
    torch.manual_seed(0)
    rows = sorted(tokenizer(prompts).input_ids, key=len)
    for _, group in groupby(rows, key=len):  # of equal length, so that none is padded
        ids = torch.tensor([*group])
        options = {"max_new_tokens": NUM_TOKENS, "min_new_tokens": NUM_TOKENS, "top_k": 0}
        texts = writer.generate(ids, do_sample=True, pad_token_id=0, **options)
        first, second = (
            model(texts).logits[:, ids.shape[1] - 1 : -1].log_softmax(-1)
            for model in (writer, reader)
        )
        total += float((first.exp() * (first - second)).sum())
        count += first.shape[0] * first.shape[1]
    return total / count


def different_words(completions: list[str], **columns: Any) -> list[float]:
    """The share of different words in each response."""
    words = [text.lower().split() for text in completions]
    return [len({*text}) / max(1, len(text)) for text in words]


def main(seeds: list[int]) -> None:
    teacher, student = (
        AutoModelForCausalLM.from_pretrained(name).eval() for name in (TEACHER, STUDENT)
    )
    prompts = (PROMPTS / "held_out.txt").read_text().splitlines()
    print("| student | on its own text | on the teacher's text |\n|---|---|---|")

    def report(name: str, student: Any) -> None:
        own, other = divergence(student, teacher, prompts), divergence(teacher, student, prompts)
        print(f"| {name} | {own:.3f} | {other:.3f} |", flush=True)

    report("distilgpt2", student)
    for seed in seeds:
        run = rlzoo.train(
            algo="opd",
            teacher=TEACHER,
            model=STUDENT,
            data=PROMPTS / "train.txt",
            reward=different_words,  # which is logged only: the teacher trains
            lr=5e-5,
            seed=seed,
            max_response_tokens=NUM_TOKENS,
            responses_per_prompt=1,
            responses_per_step=16,  # of an update
            max_responses=640,
            val_every=0,
            report=False,
            run_dir=f"outputs/gpt2_teacher_{seed}",
        )
        report(f"after opd, seed {seed}", run.model)


if __name__ == "__main__":
    main([int(seed) for seed in sys.argv[1:]] or [0, 1, 2])
