"""Computes the figures on trained prompts from a run's files; see docs/reference/logging.md."""

import json
import re
from collections import Counter
from collections.abc import Collection
from pathlib import Path

import pyarrow.parquet as pq
import pytest


def times_in_files(run_dir: Path) -> Counter[str]:
    """Counts the steps in which each prompt has a response that the sampler kept."""
    times = Counter[str]()
    for path in run_dir.glob("rollouts/step_*.parquet"):
        table = pq.read_table(path)
        kept = json.loads(table.schema.metadata[b"training_record"])["kept"]
        pairs = zip(table["prompt_id"].to_pylist(), kept, strict=True)
        ids = {prompt_id for prompt_id, is_kept in pairs if is_kept}
        times.update(re.sub(r"#\d+$", "", prompt_id) for prompt_id in ids)
    return times


def figures_of(times: Collection[int], total: int) -> dict[str, float]:
    """Computes the figures from the count of each trained prompt, by cutting each into tenths."""
    tenths = sorted([*times] * 10, reverse=True)
    return {
        "trained_share": len(times) / total,
        "max_times_trained": max(times, default=0),
        "top_tenth_share": sum(tenths[: len(times)]) / max(1, sum(tenths)),
    }


def assert_figures(figures: dict, times: Collection[int]) -> None:
    expected = figures_of(times, figures["total"]) | {"trained": len(times)}
    assert {name: figures[name] for name in expected} == pytest.approx(expected)


def assert_figures_match_files(figures: dict, run_dir: Path) -> None:
    assert_figures(figures, times_in_files(run_dir).values())
