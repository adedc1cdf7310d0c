"""A reward of 0 or 1, and a validation that keeps the texts, for the study."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rlzoo.callbacks import Validation
from rlzoo.callbacks.state import Run
from rlzoo.callbacks.validation import held_out_metrics
from rlzoo.datamodule import RolloutDataModule
from rlzoo.rewards.base import Verdict
from rlzoo.types import Prompt


def very_positive(
    prompts: Sequence[Prompt],
    texts: Sequence[str],
    truncated: Sequence[bool],
    *,
    verdicts: Sequence[Verdict],
) -> list[float]:
    """1 if the probability of POSITIVE is above `reward.correct_above`, else 0."""
    return [float(verdict == Verdict.RIGHT) for verdict in verdicts]


class SavedValidation(Validation):
    """Writes the held-out responses to `held_out.jsonl`. `val/reward` is the mean probability of
    POSITIVE, also if the policy trains on another reward."""

    def __init__(self, run_dir: str, every: int, suites: Mapping[str, Any] | None = None) -> None:
        super().__init__(every, suites)
        self.path = Path(run_dir) / "held_out.jsonl"

    def validate_held_out(self, run: Run, data: RolloutDataModule) -> None:
        budgets, step = [data.val_responses] * len(data.val_prompts), data.rollout_step
        rollouts = run.generator.generate(data.val_prompts, budgets, "val", step)
        probabilities = rollouts.parts.get("classifier", rollouts.rewards)
        metrics = held_out_metrics(rollouts.correct.view(-1, data.val_responses))
        metrics["reward"] = float(probabilities.double().mean())
        run.row |= {f"val/{name}": value for name, value in metrics.items()}
        with self.path.open("a", encoding="utf-8") as file:
            for i, (group, reward) in enumerate(
                zip(rollouts.group_ids.tolist(), probabilities.tolist(), strict=True)
            ):
                row = {
                    "step": step,
                    "prompt": rollouts.prompts[group].question,
                    "response": run.generator.decode(rollouts.responses[i]),
                    "reward": reward,
                }
                file.write(json.dumps(row) + "\n")
