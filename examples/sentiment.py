"""Trains GPT-2 to write positive film reviews.

The reward is the probability that a classifier gives the label POSITIVE. The run takes a few
minutes on two CPU cores.
"""

from pathlib import Path

import rlzoo

PROMPTS = Path(__file__).parents[1] / "experiments" / "sentiment"

run = rlzoo.train(
    model="openai-community/gpt2",
    data=PROMPTS / "train.txt",
    val_path=PROMPTS / "held_out.txt",
    reward="distilbert/distilbert-base-uncased-finetuned-sst-2-english",
    label="POSITIVE",
    lr=1e-4,
    max_response_tokens=24,
    val_responses=2,
    max_responses=640,
)
for start in ("This movie was", "The acting in this film"):
    print(start + run.generate(start))
