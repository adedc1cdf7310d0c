"""False accepts and false rejects of the math verifier, beside those of math-verify.

A file has a JSON object on each line, with `answer`, `response` and `correct`, and optionally
`question` and `tolerance`. Rows in which `correct` is null are not counted. A file whose name
begins with `references_` needs only `answer`, and is checked against the laws of `_laws.py`.
A row of GSM8K, which has no `response`, counts as a correct one: its worked solution without the
calculator notes and the line `####`.

rlzoo grades as in training. An unverifiable response earns nothing, so it counts as rejected. The
last line is JSON with the totals. experiments/verifier/README.md has results.
"""

import argparse
import json
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from rlzoo.data.cell_text import normalize_number
from rlzoo.data.rows import CALCULATOR_NOTE
from rlzoo.errors import UserError
from rlzoo.evaluation.tables import markdown_table
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.plain import MathVerifyPool
from rlzoo.rewards.math.verifier import VerifierPool
from rlzoo.rewards.pool import WorkerPool
from rlzoo.utils.atomic_files import write_json
from rlzoo_bench.rewards._laws import law_cases


class Case(NamedTuple):
    location: str
    question: str
    answer: str
    response: str
    is_correct: bool
    tolerance: Fraction
    law: str | None = None  # None for a labelled response


class Grader(NamedTuple):
    pool: WorkerPool
    accepts: Callable[[Sequence[Case]], list[bool]]


def read_cases(path: Path) -> list[Case]:
    cases: list[Case] = []
    for number, line in enumerate(path.read_bytes().splitlines(), 1):
        location = f"{path.name}, line {number}"
        try:
            if line.strip():
                cases += cases_of_row(json.loads(line), location, has_laws(path))
        except (KeyError, TypeError, ValueError) as error:
            raise UserError(
                f"{location} cannot be read ({error!r}). It must be a JSON object with `answer`,"
                " the text `response`, and `correct` as true, false or null."
            ) from None
    return cases


def has_laws(path: Path) -> bool:
    return path.name.startswith("references_")


def cases_of_row(row: dict[str, Any], location: str, with_laws: bool) -> Iterator[Case]:
    if not isinstance(row["answer"], str | int | float):
        raise TypeError("answer")
    answer = str(row["answer"])
    question = str(row.get("question") or "")
    tolerance = Fraction(str(row.get("tolerance") or 0))
    if row.get("correct", True) is None:
        return
    if with_laws:
        for law, response, is_correct in law_cases(answer, question):
            yield Case(location, question, answer, response, is_correct, tolerance, law)
    elif "response" not in row and "####" in answer:
        solution, _, result = re.sub(CALCULATOR_NOTE, "", answer).rpartition("####")
        yield Case(location, question, result.strip(), solution.strip(), True, tolerance)
    elif row["correct"] not in (True, False) or not isinstance(row["response"], str):
        raise TypeError("correct or response")
    else:
        yield Case(location, question, answer, row["response"], bool(row["correct"]), tolerance)


def rlzoo_accepts(pool: VerifierPool, rounded: bool, cases: Sequence[Case]) -> list[bool]:
    verdicts = pool.verify(
        [x.answer if rounded else normalize_number(x.answer.strip()) for x in cases],
        [case.response for case in cases],
        tolerances=[case.tolerance for case in cases],
        questions=[case.question for case in cases],
        rounded_references=rounded,
    )
    return [verdict is Verdict.RIGHT for verdict in verdicts]


def math_verify_accepts(pool: MathVerifyPool, cases: Sequence[Case]) -> list[bool]:
    return pool.accepts([case.answer for case in cases], [case.response for case in cases])


def make_grader(name: str) -> Grader:
    """Gives each grader its own worker, so that none profits from the caches of another."""
    if name == "math_verify":
        plain = MathVerifyPool(num_workers=1)
        return Grader(plain, partial(math_verify_accepts, plain))
    pool = VerifierPool(num_workers=1)
    return Grader(pool, partial(rlzoo_accepts, pool, name == "rounded"))


def worker_seconds(pool: WorkerPool) -> dict[int, float]:
    """Returns the processor time that each living worker has used, by its pid."""
    return {x.pid: sum(psutil.Process(x.pid).cpu_times()[:2]) for x in pool._workers}


def grade_timed(grader: Grader, case: Case) -> tuple[bool, float]:
    """Returns whether a response is accepted, and the processor time of caller and worker."""
    before = worker_seconds(grader.pool)
    start = time.process_time()
    (is_accepted,) = grader.accepts([case])
    seconds = time.process_time() - start
    after = worker_seconds(grader.pool)
    seconds += sum(used - before.get(pid, 0.0) for pid, used in after.items())
    # A worker that has ended is taken to have reached its time limit.
    has_ended = not after or before.keys() - after.keys()
    return is_accepted, seconds + (grader.pool.seconds if has_ended else 0.0)


def count_errors(cases: Sequence[Case], graders: dict[str, Grader], show: bool) -> Counter[str]:
    """Counts the cases, and each grader's errors and microseconds."""
    counts = Counter[str]()
    for case in cases:
        counts["correct" if case.is_correct else "wrong"] += 1
        # The graders take turns, so that a busy machine slows them equally.
        for name, grader in graders.items():
            is_accepted, seconds = grade_timed(grader, case)
            counts[f"{name}_microseconds"] += round(1e6 * seconds)
            counts[f"{name}_false_accepts"] += is_accepted and not case.is_correct
            counts[f"{name}_false_rejects"] += case.is_correct and not is_accepted
            if name == "rlzoo" and is_accepted != case.is_correct and (show or case.law):
                error = case.law or ("false accept" if is_accepted else "false reject")
                print(f"{case.location}: {error}: {case.answer!r}, {case.response[-150:]!r}")
    return counts


def error_table(counts_by_set: dict[str, Counter[str]], graders: Sequence[str]) -> str:
    rows = [["false accepts / false rejects", "wrong / correct", *graders]]
    for name, counts in counts_by_set.items():
        cells = [
            f"{counts[f'{x}_false_accepts']} / {counts[f'{x}_false_rejects']}"
            if f"{x}_false_accepts" in counts
            else "-"
            for x in graders
        ]
        rows.append([name, f"{counts['wrong']} / {counts['correct']}", *cells])
    return markdown_table(rows)


def find_files(paths: Sequence[Path]) -> list[Path]:
    files = []
    for path in paths:
        members = [path] if path.is_file() else sorted(path.glob("*.jsonl"))
        if not members:
            raise UserError(f"{path} is neither a file nor a folder with .jsonl files.")
        files += members
    return files


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench verdicts")
    parser.add_argument("paths", nargs="+", type=Path, help="files, or folders of .jsonl files")
    parser.add_argument(
        "--beside",
        nargs="*",
        choices=("rounded", "math_verify"),
        default=["rounded", "math_verify"],
        help="further graders of labelled responses; rounded is rlzoo with rounded_references",
    )
    parser.add_argument("--show", action="store_true", help="print every error of rlzoo")
    parser.add_argument("--out", type=Path, help="a JSON file for the counts of each set")
    args = parser.parse_args(argv)
    files = {path: read_cases(path) for path in find_files(args.paths)}
    graders = {name: make_grader(name) for name in ("rlzoo", *args.beside)}
    sets: dict[str, Counter[str]] = {}
    totals = {"labels": Counter[str](), "laws": Counter[str]()}
    try:
        for path, cases in files.items():
            chosen = {"rlzoo": graders["rlzoo"]} if has_laws(path) else graders
            counts = count_errors(cases, chosen, args.show)
            sets.setdefault(path.stem, Counter()).update(counts)
            totals["laws" if has_laws(path) else "labels"].update(counts)
    finally:
        for grader in graders.values():
            grader.pool.close()
    rows = sets | {f"all {name}": counts for name, counts in totals.items()}
    print(error_table(rows, [*graders]))
    summary: dict[str, Any] = {**totals}
    if plain_time := totals["labels"]["math_verify_microseconds"]:
        summary["relative_time"] = round(totals["labels"]["rlzoo_microseconds"] / plain_time, 3)
    print(json.dumps(summary))
    if args.out:
        write_json(args.out, summary | {"sets": sets})
