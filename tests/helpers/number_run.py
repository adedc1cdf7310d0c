"""A run whose reward is only a number: no response is correct or wrong."""

from pathlib import Path
from typing import Any

import rlzoo

FILMS = [{"question": f"The film of day {i} was"} for i in range(12)]


def share_of_digits(completions: list[str], **kwargs: Any) -> list[float]:
    return [(1 + sum(map(str.isdigit, text))) / (2 + len(text)) for text in completions]


def train(run_dir: Path, **settings: Any) -> Path:
    """Three rollout steps of 16 responses from a few prompts, so that some prompts are repeated."""
    small = {
        "data": FILMS,
        "reward": share_of_digits,
        "num_threads": 1,
        "logger": "csv",
        "report": False,
        "val_every": 1,
        "val_responses": 2,
        "prompts_per_epoch": 8,
        "responses_per_step": 16,
        "responses_per_prompt": 4,
        "max_response_tokens": 32,
        "max_responses": 48,
        "updates": 1,
        "data.val_prompts": 4,
    }
    return rlzoo.train(run_dir=run_dir, **small | settings).path
