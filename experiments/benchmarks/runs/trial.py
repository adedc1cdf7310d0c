"""`trial=true` against the run that it describes: forecast and measured duration and memory.

    rlzoo bench trial [OVERRIDES]

Without overrides: 20 rollout steps of the tiny policy. Needs an idle machine. Prints one line of
JSON with
    forecast_hours, hours, ratio: of the first two;
    forecast_gb, gb, memory_ratio: the largest phase of a process.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

DEFAULT = ("sampler=uniform", "limits.max_responses=5120")
HOURS = {"h": 1.0, "min": 1 / 60, "s": 1 / 3600}


def run(*arguments: str) -> str:
    command = [sys.executable, "-m", "rlzoo.run", "report=false", *arguments]
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE).stdout


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench trial", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("overrides", nargs="*", default=DEFAULT, help="of rlzoo run")
    overrides = parser.parse_args(argv).overrides
    with tempfile.TemporaryDirectory() as folder:
        run_dir = f"run_dir={folder}"
        output = run(*overrides, run_dir, "trial=true")
        match = re.search(r"takes about ([\d.,]+) (h|min|s) ", output)
        assert match, "the trial names no duration"
        forecast = float(match[1].replace(",", "")) * HOURS[match[2]]
        run(*overrides, run_dir)
        hours = json.loads((Path(folder) / "summary.json").read_text())["seconds"] / 3600
        memory = json.loads((Path(folder) / "forecast.json").read_text())
    estimated = max(sum(parts.values()) for parts in memory["on_paper"].values()) / 1e9
    measured = max(memory["measured"].values()) / 1e9
    figures = {
        **{"forecast_hours": forecast, "hours": hours, "ratio": forecast / hours},
        **{"forecast_gb": estimated, "gb": measured, "memory_ratio": estimated / measured},
    }
    print(json.dumps({name: round(value, 3) for name, value in figures.items()}))
