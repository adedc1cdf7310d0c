"""`rlzoo bench absurd_rows`: how quickly a row over a limit is refused, and in how much memory.

Each case writes a few good rows and one absurd row in one format, and gives them to a command in a
process that is forked after the imports. A case passes if the output has the cause and the place,
within 10 seconds and 4 GB of resident memory. A run that drops the row goes on to train, so its
seconds do not count. The last line is JSON with the worst figures, the cases that failed,
and each case's `seconds`, `cpu_seconds` and `resident_mb`.
"""

import argparse
import csv
import gzip
import importlib
import json
import os
import re
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow
import pyarrow.feather
import pyarrow.parquet

import rlzoo
import rlzoo.__main__
from rlzoo.errors import UserError
from rlzoo.utils.input_limits import LINE, ROW, SETTINGS, TEXT

MAX_SECONDS = 10
MAX_MB = 4000
NUM_GOOD = 40  # rows, of which two stand before the absurd one
DEEP = "[" * 200_000 + "]" * 200_000
MARK = "in place of JSON that Python cannot write"
IMPORTED = ("datasets", "rlzoo.api.train", "rlzoo.evaluation.runner", "rlzoo.cli.curate.command")
Row = dict[str, Any]


def words(size: int) -> str:
    return "a word " * (size // 7 + 1)


ABSURD: dict[str, tuple[Callable[[], Row], str]] = {  # cells of the row, and a pattern of the cause
    "nesting": (lambda: {"extra": MARK}, "levels of nesting"),
    "chat_nesting": (lambda: {"question": f'[{{"role": {DEEP}}}]'}, "levels of nesting"),
    "question": (lambda: {"question": words(3 * TEXT.size)}, "characters, the limit"),
    "answer": (lambda: {"answer": words(3 * TEXT.size)}, "characters, the limit"),
    "row": (lambda: {"extra": words(ROW.size)}, "bytes, the limit|field limit"),
    "line": (lambda: {"question": words(LINE.size + 2**23)}, "bytes, the limit|field limit"),
    "tokens": (lambda: {"question": words(TEXT.size - 100)}, r"at least [\d,]+ (prompt )?tokens"),
    "solution": (lambda: {"solution": words(TEXT.size - 100)}, "solution of at least"),
}
ROWS_OF_FORMAT = {
    "jsonl": "nesting chat_nesting question answer row line tokens",
    "jsonl.gz": "nesting question row",
    "array.json": "nesting question row line",
    "object.json": "nesting question row line",
    "csv": "chat_nesting question row line",
    "txt": "question row line",
    "parquet": "nesting question row",
    "arrow": "nesting question row",
    "folder": "question row",
    "list": "nesting question row",
}
RUN = ("run", "data={file}", "max_responses=64")
COMMANDS = {
    "run": RUN,
    "drop": (*RUN, "datamodule.on_too_long=drop"),
    "sft": ("run", "data={file}", "algo=sft", "max_updates=1"),
    "evaluate": ("evaluate", "model=tiny", "eval={file}", "k=1"),
    "curate": ("curate", "data={file}", "curate=[exact_duplicates,near_duplicates,unverifiable]"),
    "config": ("run", "--config", "{file}"),
}
YAML: dict[str, tuple[Callable[[], str], str]] = {
    "nesting": (lambda: f"lr: {DEEP}", "line 1: .* levels of nesting"),
    "size": (lambda: f"system: {words(60 * SETTINGS.size)}", "bytes, the limit"),
    "aliases": (
        lambda: "a0: &a0 x\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}, *a{i}]\n" for i in range(30)),
        r"line \d+: .* values, the limit",
    ),
}


class Case(NamedTuple):
    command: str  # a key of COMMANDS
    file_format: str
    row: str  # a key of ABSURD, or of YAML

    @property
    def name(self) -> str:
        return "/".join(self)


def all_cases() -> list[Case]:
    cases = [Case("run", x, row) for x, rows in ROWS_OF_FORMAT.items() for row in rows.split()]
    for command in ("drop", "sft", "evaluate"):
        cases += [Case(command, "jsonl", row) for row in ("question", "tokens")]
    cases += [Case("sft", "jsonl", "solution"), Case("curate", "jsonl", "question")]
    return cases + [Case("config", "yaml", row) for row in YAML]


def make_rows(case: Case) -> list[Row]:
    """Makes the good rows, and the absurd one as the third. A JSON object is only that row."""
    rows: list[Row] = [
        {"question": f"What is {i} + 1?", "answer": f"{i + 1}", "solution": "Add.", "extra": None}
        for i in range(NUM_GOOD)
    ]
    rows[2] |= ABSURD[case.row][0]()
    return rows[2:3] if case.file_format == "object.json" else rows


def to_json(value: Any) -> str:
    return json.dumps(value).replace(f'"{MARK}"', DEEP)


def to_table(rows: list[Row]) -> pyarrow.Table:
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    if MARK not in columns["extra"]:
        return pyarrow.table(columns)
    texts = pyarrow.array([*map(to_json, columns["extra"])], pyarrow.json_())
    return pyarrow.table(columns | {"extra": texts})


def write_file(case: Case, file: Path) -> None:
    if case.file_format == "yaml":
        file.write_text(YAML[case.row][0]())
        return
    rows = make_rows(case)
    if case.file_format == "parquet":
        pyarrow.parquet.write_table(to_table(rows), file)
    elif case.file_format == "arrow":
        pyarrow.feather.write_feather(to_table(rows), file)
    elif case.file_format == "folder":
        from datasets import Dataset

        Dataset(to_table(rows), fingerprint="rows").save_to_disk(file, num_shards=1)
    elif case.file_format == "csv":
        with file.open("w", newline="") as stream:
            csv.writer(stream).writerows([rows[0], *(row.values() for row in rows)])
    elif case.file_format == "txt":
        file.write_text("".join(f"{row['extra'] or row['question']}\n" for row in rows))
    elif case.file_format == "array.json":
        file.write_text(to_json(rows))
    else:
        text = "".join(f"{to_json(row)}\n" for row in rows).encode()
        file.write_bytes(gzip.compress(text, 1) if case.file_format == "jsonl.gz" else text)


def run_case(case: Case, file: Path) -> None:
    """Runs the command of a case. Rows of a list are made here, and count towards its figures."""
    run_dir = file.with_name("run")
    if case.file_format != "list":
        arguments = [argument.format(file=file) for argument in COMMANDS[case.command]]
        no_answers = ["reward=majority_vote"] if case.file_format == "txt" else []
        sys.argv = ["rlzoo", *arguments, *no_answers, f"run_dir={run_dir}"]
        rlzoo.__main__.main()
        return
    rows = make_rows(case)
    for _ in range(len(DEEP) // 2 if case.row == "nesting" else 0):
        rows[2]["extra"] = [rows[2]["extra"]]
    rlzoo.train(data=rows, max_responses=64, run_dir=run_dir)


def in_fork(function: Callable[[], None], output: Path) -> dict[str, float]:
    """Calls a function in a process of its own that prints to a file, and measures that process."""
    began = time.perf_counter()
    process_id = os.fork()
    if process_id == 0:
        try:
            os.environ["HF_DATASETS_CACHE"] = str(output.with_name("cache"))
            sys.stdout = sys.stderr = output.open("w", buffering=1)
            for descriptor in (1, 2):
                os.dup2(sys.stdout.fileno(), descriptor)
            function()
        except (SystemExit, UserError) as error:
            print(error)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    _, _, usage = os.wait4(process_id, 0)
    unit = 1 if sys.platform == "darwin" else 1024  # bytes
    return {
        "seconds": round(time.perf_counter() - began, 1),
        "cpu_seconds": round(usage.ru_utime + usage.ru_stime, 1),
        "resident_mb": usage.ru_maxrss * unit // 10**6,
    }


def has_cause(case: Case, output: str) -> bool:
    """Tells whether the output names the cause and the place, without a stack trace."""
    if case.file_format == "yaml":
        pattern = f"rows.yaml.*{YAML[case.row][1]}"
    elif case.command == "curate":  # Its report has the reason for each row that it removes.
        pattern = ABSURD[case.row][1]
    elif (case.command, case.row) == ("drop", "tokens"):
        pattern = f"Prompts dropped.*{ABSURD[case.row][1]}"
    else:
        # In a CSV file, the header is line 1.
        number = {"object.json": 1, "csv": "[34]"}.get(case.file_format, 3)
        pattern = rf"((line|row) {number}:|of row 2) .*{ABSURD[case.row][1]}"
    return bool(re.search(pattern, output)) and "Traceback" not in output


def measure(case: Case) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, f"rows.{case.file_format}")
        output = Path(folder, "output.txt")
        if case.file_format != "list":
            in_fork(partial(write_file, case, file), output)
        figures = in_fork(partial(run_case, case, file), output)
        text = "".join(x.read_text() for x in (output, *Path(folder).glob("run/report.markdown")))
    if not has_cause(case, text):
        print(text[-1000:])
    return figures | {"has_cause": has_cause(case, text)}


def passes(case: Case, result: dict[str, Any]) -> bool:
    is_quick = result["seconds"] <= MAX_SECONDS or case.command == "drop"
    return bool(result["has_cause"] and is_quick and result["resident_mb"] <= MAX_MB)


def main(argv: list[str]) -> None:
    """Prints a table of the cases, and one line of JSON."""
    parser = argparse.ArgumentParser(prog="rlzoo bench absurd_rows")
    parser.add_argument("--only", default="", help="a pattern for COMMAND/FORMAT/ROW of the cases")
    options = parser.parse_args(argv)
    cases = [case for case in all_cases() if re.search(options.only, case.name)]
    if not cases:
        raise UserError(f"--only {options.only} matches no case, such as {all_cases()[0].name}.")
    for module in IMPORTED:
        importlib.import_module(module)
    figures = {}
    print(f"{'case':<28}{'seconds':>8}{'of CPU':>8}{'MB':>8}  cause")
    for case in cases:
        figures[case.name] = result = measure(case)
        seconds, cpu_seconds, size, is_named = result.values()
        print(f"{case.name:<28}{seconds:>8}{cpu_seconds:>8}{size:>8}  {is_named}", flush=True)
    refusals = [figures[case.name] for case in cases if case.command != "drop"]
    worst = {
        "seconds": max((result["seconds"] for result in refusals), default=0),
        "resident_mb": max(result["resident_mb"] for result in figures.values()),
    }
    failed = [case.name for case in cases if not passes(case, figures[case.name])]
    print(json.dumps(worst | {"failed": failed} | figures))
