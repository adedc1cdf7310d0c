"""What runs on a GPU alone, tried: a line for each item, with its figures, or what to do.

    make gpu-check                                   # 90 minutes of one H100, estimated
    rlzoo bench gpu_check [--only 2,9] [--out FOLDER]

Each item has processes and a time limit of its own, so that what one breaks fails that one alone.
On a CPU it tries what can be tried there, in small, and says what it left out. Items that run tests
of the repository need a clone. FOLDER keeps the output of every item, and gpu_check.json is updated
after each, so Ctrl-C loses only the running item. That file and the last line are JSON with
    ok, failed, left_out: numbers of items;
    unfinished: the chosen items that have no result yet;
    items: of each, its figures, what is wrong and what was left out.
"""

import argparse
import contextlib
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import Any

import torch

from rlzoo.cli.child_process import INTERRUPTED, child_process, last_line
from rlzoo.errors import UserError
from rlzoo.utils.atomic_files import write_json
from rlzoo_bench.gpu._gpu_items import ITEMS
from rlzoo_bench.gpu._gpu_workspace import Failed, ItemReport, Workspace, why_no_tests

LARGE = ("checkpoints", "policy")  # folders that are not kept
Result = dict[str, Any]  # asdict(ItemReport), with "seconds"


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench gpu_check")
    parser.add_argument("--only", default="", help="numbers of items, separated by commas")
    parser.add_argument("--out", default=None, help="folder; outputs/gpu_check/TIME if not given")
    parser.add_argument("--item", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args(argv)
    gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if arguments.item is not None:
        on_item(arguments.item, Path(arguments.out), gpus)
        return
    chosen = item_numbers(arguments.only)
    out = Path(arguments.out or f"outputs/gpu_check/{datetime.now():%Y-%m-%d_%H-%M-%S}").resolve()
    out.mkdir(parents=True, exist_ok=True)
    print(f"{len(chosen)} items on {gpus} GPUs; {out} keeps their output", flush=True)
    with_tests = [str(number) for number in chosen if ITEMS[number].needs_clone]
    if with_tests and (reason := why_no_tests()):
        print(f"Each of the items {', '.join(with_tests)} is left out, since {reason}.", flush=True)
    line = run_items(chosen, out, gpus)
    if line["unfinished"]:
        remaining = ",".join(map(str, line["unfinished"]))
        print(f"Interrupted. To run the other items, pass --only {remaining} and another --out.")
    print(json.dumps(line))
    if line["unfinished"]:
        sys.exit(INTERRUPTED)
    if line["failed"]:
        sys.exit(1)


def run_items(chosen: Sequence[int], out: Path, gpus: int) -> dict[str, Any]:
    """Tries the items until all are done or Ctrl-C is pressed, and returns their summary."""
    results: dict[int, Result] = {}

    def save() -> dict[str, Any]:
        line = summary(results) | {"unfinished": [x for x in chosen if x not in results]}
        write_json(out / "gpu_check.json", line)
        return line

    with contextlib.suppress(KeyboardInterrupt):
        for number in chosen:
            save()
            results[number] = attempt(number, out, gpus)
    shutil.rmtree(out / "policy", ignore_errors=True)
    return save()


def item_numbers(only: str) -> list[int]:
    """The items that were asked for; all of them if none was.

    Raises:
        UserError: there is no such item.
    """
    if not only:
        return list(ITEMS)
    parts = [part.strip() for part in only.split(",")]
    items = {str(number): number for number in ITEMS}
    for part in parts:
        if part not in items:
            raise UserError(
                f"--only {only}: there is no item {part!r}. Choose from {', '.join(items)}."
            )
    return [items[part] for part in parts]


def attempt(number: int, out: Path, gpus: int) -> Result:
    """Tries an item in a process of its own, within its time, and prints its line."""
    item, began = ITEMS[number], time.monotonic()
    if item.gpus > gpus:
        result = asdict(ItemReport(left_out=[f"it needs {item.gpus} GPUs, here are {gpus}"]))
    elif item.needs_clone and (reason := why_no_tests()):
        result = asdict(ItemReport(left_out=[reason]))
    else:
        folder = out / f"item_{number}"
        command = [sys.executable, "-m", "rlzoo_bench", "gpu_check", "--item", str(number)]
        result = in_process([*command, "--out", str(folder)], folder, item.limit)
    result["seconds"] = round(time.monotonic() - began, 1)
    print(line_of(number, result), flush=True)
    return result


def in_process(command: Sequence[str], folder: Path, limit: float) -> Result:
    """What an item's process leaves in its folder; if it dies or hangs, that is what is wrong."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    output = folder / "output.txt"
    try:
        with child_process(command, output) as process:
            end = f"exit code {process.wait(limit)}"
    except subprocess.TimeoutExpired:
        end = f"it took more than {limit:.0f} s, its limit"
    finally:
        for path in [path for name in LARGE for path in folder.rglob(name)]:
            shutil.rmtree(path, ignore_errors=True)
    result = folder / "report.json"
    if result.exists():
        report: Result = json.loads(result.read_text())
        return report
    return asdict(ItemReport(wrong=[f"{end}: {last_line(output)} ({output} has all of it)"]))


def on_item(number: int, folder: Path, gpus: int, small: bool = False) -> None:
    """Tries an item in this process, and writes its report to its folder."""
    report = ItemReport()
    try:
        ITEMS[number].check(Workspace(folder, gpus, small), report)
    except (Failed, UserError) as error:
        report.wrong.append(str(error))
    (folder / "report.json").write_text(json.dumps(asdict(report)))


def line_of(number: int, result: Result) -> str:
    """An item in a line: how it ended, its figures, what is wrong and what to do."""
    item = ITEMS[number]
    figures = ", ".join(
        f"{name} {format_figure(value)}" for name, value in result["figures"].items()
    )
    parts = [f"{status(result):4} {number:2} {item.what} ({result['seconds']:.0f} s)"]
    parts += [figures] if figures else []
    parts += [f"left out: {'; '.join(result['left_out'])}"] if result["left_out"] else []
    parts += [f"WRONG: {'; '.join(result['wrong'])} -> {item.fix}"] if result["wrong"] else []
    return "\n        ".join(parts)


def status(result: Result) -> str:
    if result["wrong"]:
        return "FAIL"
    return "ok" if result["figures"] else "none"


def format_figure(value: float | str) -> str:
    return value if isinstance(value, str) else f"{value:.4g}"


def summary(results: Mapping[int, Result]) -> dict[str, Any]:
    ends = [status(result) for result in results.values()]
    counts = {"ok": ends.count("ok"), "failed": ends.count("FAIL"), "left_out": ends.count("none")}
    return counts | {"items": {str(number): result for number, result in results.items()}}


if __name__ == "__main__":
    main(sys.argv[1:])
