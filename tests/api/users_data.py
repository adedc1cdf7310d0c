"""Rows and settings for runs of a user's model."""

import json
import zlib

import rlzoo
from tests.helpers import warm

ROWS = [
    {"question": f"What is {a} + 30?", "answer": str(a + 30), "solution": f"\\boxed{{{a + 30}}}"}
    for a in (12, 13)
]
LENGTH = 6  # tokens of a response
SIZES = {
    "prompts_per_epoch": 2,
    "responses_per_prompt": 2,
    "responses_per_step": 4,
    "val_responses": 1,
    "max_response_tokens": LENGTH,
    "engine": "transformers",
}
COMMON = {"num_threads": 1, "logger": "csv", "report": False, "lr": 1e-5}


def checksum(completions, **kwargs):
    """A reward that differs between any two responses."""
    return [zlib.crc32(text.encode()) / 2**32 for text in completions]


def train(run_dir, file, **settings):
    with warm.process_kept():
        data = {"data": str(file), "data.val_path": str(file), "on_overlap": "warn"}
        return rlzoo.train(run_dir=str(run_dir), **COMMON, **data, **settings)


def reinforce(run_dir, file, start, steps, **settings):
    sizes = SIZES | {"max_responses": 4 * steps, "updates": 1}
    return train(
        run_dir, file, model=start, sampler="uniform", reward=checksum, **sizes, **settings
    )


def write_rows(folder):
    file = folder / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    return file
