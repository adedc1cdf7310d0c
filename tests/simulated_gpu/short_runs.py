"""Short runs on a simulated GPU."""

from __future__ import annotations

from pathlib import Path

from tests import warm

STEP = (  # of 8 responses, which 4 tokens end
    "trainer=gpu",
    "engine=transformers",
    "datamodule.prompts_per_epoch=4",
    "datamodule.responses_per_prompt=2",
    "datamodule.responses_per_step=8",
    "datamodule.max_response_tokens=4",
    "datamodule.val_responses=1",
    "limits.max_responses=8",
    "algo.updates=1",
)
ALONE = ("logprob_check", "validation", "export")  # callbacks that one run tries for all
QUICK = (*(f"callbacks.{name}=null" for name in ALONE), "callbacks.weight_sync.check=never")


def train(run_dir: Path, *overrides: str) -> str:
    return warm.passed(run_dir, *STEP, *overrides)
