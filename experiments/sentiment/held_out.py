"""Responses to the held-out prompts and their reward, the same for all runs of this study."""

import json
from functools import cache
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

HERE = Path(__file__).parent
GPT2 = "openai-community/gpt2"
CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
MAX_TOKENS = 24  # of a response


def read_prompts(name: str) -> list[str]:
    return (HERE / name).read_text(encoding="utf-8").splitlines()


@cache
def load_classifier() -> tuple[Any, Any]:
    model = AutoModelForSequenceClassification.from_pretrained(CLASSIFIER).eval()
    return model, AutoTokenizer.from_pretrained(CLASSIFIER)


@torch.no_grad()
def positive(texts: list[str], batch_size: int = 64) -> list[float]:
    """The probability of POSITIVE of each text."""
    model, tokenizer = load_classifier()
    column = model.config.label2id["POSITIVE"]
    probabilities: list[float] = []
    for start in range(0, len(texts), batch_size):
        batch = tokenizer(texts[start : start + batch_size], padding=True, return_tensors="pt")
        probabilities += model(**batch).logits.softmax(-1)[:, column].tolist()
    return probabilities


@torch.no_grad()
def respond(model: Any, tokenizer: Any, prompts: list[str], seed: int) -> list[str]:
    """A response to each prompt, sampled at temperature 1 without dropout.

    The state of the random numbers and the mode of the model stay as they are.
    """
    batch = tokenizer(prompts, padding=True, padding_side="left", return_tensors="pt")
    training = model.training
    model.eval()
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        tokens = model.generate(
            **batch,
            max_new_tokens=MAX_TOKENS,
            do_sample=True,
            top_k=0,
            pad_token_id=tokenizer.eos_token_id,
        )
    model.train(training)
    responses = tokens[:, batch["input_ids"].shape[1] :]
    return list(tokenizer.batch_decode(responses, skip_special_tokens=True))


def evaluate(model: Any, tokenizer: Any, step: int, path: Path) -> None:
    """Appends two responses to each held-out prompt, with their rewards, to a JSONL file."""
    prompts = read_prompts("held_out.txt") * 2
    responses = respond(model, tokenizer, prompts, seed=step)
    rewards = positive([p + r for p, r in zip(prompts, responses, strict=True)])
    with path.open("a", encoding="utf-8") as file:
        for prompt, response, reward in zip(prompts, responses, rewards, strict=True):
            row = {"step": step, "prompt": prompt, "response": response, "reward": reward}
            file.write(json.dumps(row) + "\n")
