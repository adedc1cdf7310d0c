"""CPU time to open a data file of each format, in this version and in another one.

    git worktree add /tmp/released b23dd29e
    rlzoo bench open_data /tmp/released [--rows 170000]

Opening a file converts, validates and splits its rows, with an empty cache. Both versions run at
the same time on one shared core. They first open small files, so imports are not timed. The last
line is JSON, with this version's time over the other's for each format.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pandas as pd

from rlzoo.errors import check_at_least
from rlzoo_bench import ROOT
from rlzoo_bench.data.dataset import rows
from rlzoo_bench.helpers._interleaved import one_core
from rlzoo_bench.versions.start import require_checkout

WARMUP_ROWS = 64


def verl_row(problem: str, answer: str) -> dict[str, Any]:
    return {
        "data_source": "math",
        "prompt": [{"role": "user", "content": problem}],
        "reward_model": {"style": "rule", "ground_truth": answer},
    }


def write_files(folder: Path, count: int) -> list[Path]:
    """Writes the same questions in each format."""
    plain = pd.concat(map(pd.DataFrame, rows(count)), ignore_index=True)[["problem", "answer"]]
    chats = pd.DataFrame(map(verl_row, plain["problem"], plain["answer"], strict=True))
    folder.mkdir()
    plain.to_csv(folder / "plain.csv", index=False)
    plain.to_json(folder / "plain.json", orient="records")
    plain.to_feather(folder / "plain.arrow")
    for name, frame in {"plain": plain, "verl": chats}.items():
        frame.to_json(folder / f"{name}.jsonl", orient="records", lines=True)
        frame.to_parquet(folder / f"{name}.parquet")
    return sorted(folder.iterdir())


def open_seconds(checkout: Path, files: Sequence[Path]) -> list[float]:
    command = [sys.executable, "-P", Path(__file__).with_name("_timed_opens.py"), *files]
    with tempfile.TemporaryDirectory() as cache:
        variables = os.environ | {"PYTHONPATH": str(checkout), "HF_DATASETS_CACHE": cache}
        output = subprocess.check_output([*map(str, command)], env=variables, text=True)
    seconds: list[float] = json.loads(output.splitlines()[-1])
    return seconds


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench open_data", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("checkout", type=Path, help="folder of the other version")
    parser.add_argument("--rows", type=int, default=170_000, help="rows in each file")
    options = parser.parse_args(argv)
    check_at_least("--rows", options.rows, WARMUP_ROWS)
    require_checkout(options.checkout)
    with tempfile.TemporaryDirectory() as folder:
        small = write_files(Path(folder) / "small", WARMUP_ROWS)
        large = write_files(Path(folder) / "large", options.rows)
        measure = partial(open_seconds, files=[*small, *large])
        with one_core(), ThreadPoolExecutor(2) as pool:
            this, other = pool.map(measure, (ROOT, options.checkout.absolute()))
    print(f"{'CPU seconds':<16}{'this':>8}{'other':>8}{'ratio':>8}")
    ratios = {}
    for file, ours, theirs in zip(large, this[len(small) :], other[len(small) :], strict=True):
        ratios[file.name] = round(ours / theirs, 2)
        print(f"{file.name:<16}{ours:>8.2f}{theirs:>8.2f}{ours / theirs:>8.2f}")
    print(json.dumps(ratios))
