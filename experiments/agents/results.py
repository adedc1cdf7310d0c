"""What the studies in this folder share: their results, and a reward."""

import csv
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parent
OUTPUTS = Path("outputs/agents")
COMMIT = subprocess.run(
    ["git", "rev-parse", "--short=8", "HEAD"], cwd=FOLDER, capture_output=True, text=True
).stdout.strip()


def short(prompts: Sequence[Any], texts: Sequence[str], truncated: Sequence[bool]) -> list[float]:
    """A reward that differs between wrong episodes, so that every step has a gradient."""
    return [-len(text) / 100 for text in texts]


def validations(run: Any, metric: str) -> list[float]:
    return [round(value, 4) for value in run.metrics[metric].dropna()]


def add_result(study: str, row: Mapping[str, object]) -> None:
    """Prints a row, and appends it to STUDY.csv with the commit."""
    print(study, dict(row), flush=True)
    row = {**row, "commit": COMMIT}
    with (FOLDER / f"{study}.csv").open("a", newline="") as file:
        writer = csv.DictWriter(file, [*row], lineterminator="\n")
        if not file.tell():
            writer.writeheader()
        writer.writerow(row)
