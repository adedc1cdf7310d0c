"""`rlzoo bench dataset`: how long a large data set takes to open, and how much memory.

Writes 860,000 questions of 150 to 230 tokens with short answers and solutions, as JSON lines and as
parquet, and opens each twice in a process of its own, with an empty cache and with what the first
start left there. With --beside, it does the same in a mixture with a small file.
The last line is JSON with the worst of the starts, and each:
    open_seconds: from the first look at the file to the first prompts of the first epoch, rendered;
    cpu_seconds: the processor time of that;
    import_seconds: what the process took before that to import rlzoo, torch and the others;
    resident_mb: the most memory that the process held at once, imports and file pages included.
"""

import argparse
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow
import pyarrow.parquet

from rlzoo.errors import check_at_least

FORMATS = ("jsonl", "parquet")
BATCH = 20_000  # rows that are written at once
WORDS = (
    "the of a is and to in that find number value let points are such positive integers how many"
    " with real triangle for all be on at if line sum from circle real function equation has each"
    " two three angle length area ways people different $x$ $y$ $ABC$ $n$ $f(x)$ $\\frac{1}{2}$"
    " $x^2 + y^2 = 1$ determine smallest possible what respectively between distance coordinates"
).split(" ")


def rows(count: int, seed: int = 0, first: int = 0) -> Iterator[dict[str, list[str]]]:
    """Columns of so many rows, some at a time; each question has its own number."""
    rng = random.Random(seed)
    texts = [" ".join(rng.choices(WORDS, k=rng.randint(110, 170))) for _ in range(2000)]
    for start in range(0, count, BATCH):
        indices = range(first + start, first + min(count, start + BATCH))
        yield {
            "problem": [f"Problem {i}. {rng.choice(texts)}?" for i in indices],
            "solution": [f"{rng.choice(texts)}, so it is $\\boxed{{{i % 977}}}$." for i in indices],
            "answer": [str(i % 977) for i in indices],
        }


def write(folder: Path, count: int, first: int = 0) -> dict[str, Path]:
    """The same rows in each of FORMATS."""
    files = {kind: folder / f"questions.{kind}" for kind in FORMATS}
    schema = pyarrow.schema(dict.fromkeys(("problem", "solution", "answer"), pyarrow.string()))
    with (
        files["jsonl"].open("w") as lines,
        pyarrow.parquet.ParquetWriter(files["parquet"], schema) as table,
    ):
        for columns in rows(count, first=first):
            cells = zip(*columns.values(), strict=True)
            lines.writelines(
                f"{json.dumps(dict(zip(columns, row, strict=True)))}\n" for row in cells
            )
            table.write_table(pyarrow.table(columns, schema))
    return files


def opened(files: Sequence[Path], cache: Path) -> dict[str, float]:
    """Seconds and MB of a process that opens files and draws its first prompts."""
    began = time.time()
    command = [sys.executable, "-m", "rlzoo_bench", "dataset", "--open", *map(str, files)]
    variables = os.environ | {"HF_DATASETS_CACHE": str(cache)}
    process = subprocess.run(command, env=variables, check=True, stdout=subprocess.PIPE, text=True)
    figures: dict[str, float] = json.loads(process.stdout.splitlines()[-1])
    return figures | {"import_seconds": round(figures["import_seconds"] - began, 2)}


def open_and_draw(files: Sequence[Path]) -> dict[str, float]:
    """Does in this process what a run does with its data before anything is sampled.

    Several files are a mixture with equal weights.

    Returns:
        The figures, but `import_seconds` as a point in time.
    """
    from rlzoo import RolloutDataModule
    from rlzoo.data.mixture import Mixture
    from rlzoo.data.prompts import FilePrompts
    from rlzoo.models.tokenizer import load_tokenizer
    from rlzoo.samplers import Uniform
    from rlzoo.types.sources import Source

    began = time.time()
    cpu_before = time.process_time()
    sources = [FilePrompts(str(file), on_bad_row="error", val_prompts=512) for file in files]
    weighted = {f"file {i}": Source(source, weight=1) for i, source in enumerate(sources)}
    data = RolloutDataModule(
        Mixture(weighted) if len(sources) > 1 else sources[0],
        load_tokenizer("tiny"),
        Uniform(),
        prompts_per_epoch=1024,
        responses_per_step=1024,
        max_prompt_tokens=896,  # with 128 of a response what the tiny policy takes
        on_too_long="drop",
    )
    data.setup("fit")
    assert data.allocation_prompts()[0].token_ids
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
    seconds = round(time.time() - began, 2)
    times = {"open_seconds": seconds, "cpu_seconds": round(time.process_time() - cpu_before, 2)}
    return times | {"import_seconds": began, "resident_mb": peak}


def main(argv: Sequence[str]) -> None:
    """Prints a table of the starts, and one line of JSON."""
    parser = argparse.ArgumentParser(prog="rlzoo bench dataset")
    parser.add_argument("--rows", type=int, default=860_000, help="questions")
    parser.add_argument("--beside", type=int, default=0, help="rows of a second source")
    parser.add_argument("--open", type=Path, nargs="+", help="files, for the process that is timed")
    options = parser.parse_args(argv)
    check_at_least("--rows", options.rows, 2048)
    if options.open is not None:
        print(json.dumps(open_and_draw(options.open)))
        return
    figures: dict[str, dict[str, float]] = {}
    print(f"{'start':<24}{'seconds':>10}{'MB':>8}")
    with tempfile.TemporaryDirectory() as folder:
        cases = {kind: [file] for kind, file in write(Path(folder), options.rows).items()}
        if options.beside > 0:
            (Path(folder) / "small").mkdir()
            small = write(Path(folder) / "small", options.beside, first=options.rows)
            cases |= {f"{kind}_mixed": [*cases[kind], small[kind]] for kind in FORMATS}
        for case, files in cases.items():
            with tempfile.TemporaryDirectory(dir=folder) as cache:
                for start in ("first", "second"):
                    name = f"{case}_{start}"
                    figures[name] = result = opened(files, Path(cache))
                    print(f"{name:<24}{result['open_seconds']:>10}{result['resident_mb']:>8}")
    worst = {name: max(result[name] for result in figures.values()) for name in result}
    print(json.dumps(worst | {"rows": options.rows} | figures))
