"""Supplies what the earlier formats of a run's results lack. No stored number is converted."""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

# This key of `drift.json` says that the final KL covers the whole vocabulary.
EXACT_KL = "is_final_kl_exact"
LOG_ENTRY = re.compile(r"^\d{4}-\d\d-\d\d [\d:,]+ ([A-Z]+) (\S+): ", re.MULTILINE)


def summarized_steps(summary: Mapping[str, Any], last_step: int) -> int:
    """Returns the number of rollout steps that a summary covers.

    A summary that predates this number is assumed to cover the run up to `last_step`.
    """
    steps: int = summary.get("rollout_steps", last_step)
    return steps


def warnings_in_log(log: Path) -> Iterator[tuple[str, str]]:
    """Yields the message and logger of each warning of a run that predates `warnings.jsonl`."""
    text = log.read_text("utf-8", errors="replace") if log.is_file() else ""
    _, *parts = LOG_ENTRY.split(text)
    for level, logger, entry in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        if level == "WARNING" and logger.startswith("rlzoo."):
            yield " ".join(entry.partition("\nTraceback ")[0].split()), logger


def out_of_context_metric(metrics: Collection[str]) -> str:
    """Returns the metric of a run that counts the episodes that ran out of context.

    rlzoo 0.8.0 and earlier did not log which limit an episode had reached.
    """
    return "agent/out_of_context" if "agent/out_of_context" in metrics else "agent/limit_reached"


def budget_question(row: Mapping[str, Any], prompts: Mapping[str, Mapping[str, Any]]) -> str:
    """Returns the question in a row of `budgets/`, or else its id.

    Args:
        prompts: the prompts of the run's rollouts by id, for files that predate the column.
    """
    question: str = prompts.get(row["prompt_id"], row).get("question", row["prompt_id"])
    return question


def earlier_question_keys(prompts: Iterable[Any], row_key: Callable[..., int]) -> list[int]:
    """Hashes prompts as `question_keys.npy` did up to rlzoo 0.8.0: as rows, which keep their case.

    A stored hash can't be converted, so the questions are hashed in both ways.
    """
    return [row_key(prompt.bare_question, media_hash=prompt.media_hash) for prompt in prompts]


def drift_warnings(drift: Mapping[str, Any]) -> list[str]:
    """Describes how the content of a stored `drift.json` differs from today's measurement."""
    if drift.get(EXACT_KL):
        return []
    return [
        "KL to start is an estimate from sampled tokens, and can be negative. For the exact value,"
        " delete the run's drift.json and repeat `rlzoo study`."
    ]
