"""Summarizes the warnings that the compared runs and evaluations have logged.

Each warning is listed once, with the variants that logged it.
"""

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from rlzoo.evaluation.report.comparison.results import Result
from rlzoo.logs.warning_files import LoggedWarning, read_warnings


def read_run_warnings(folder: Path, run_name: str) -> list[LoggedWarning]:
    """Reads the warnings of a run or of its evaluation.

    In paths within the messages, `RUN` replaces the name of the run directory, so that the same
    warning has the same text in all runs.
    """
    name = re.compile(rf"(?<=/){re.escape(run_name)}(?![\w-]|\.\w)")
    return [x._replace(message=name.sub("RUN", x.message)) for x in read_warnings(folder)]


def warning_notes(results: Sequence[Result]) -> dict[str, str]:
    """Returns one line of text for each distinct warning, keyed by its `LoggedWarning.key`."""
    occurrences: dict[str, list[tuple[Result, str]]] = {}
    for result in results:
        warnings = [*result.evaluation_warnings, *result.warnings]
        for key, message in {x.key: x.message for x in warnings}.items():
            occurrences.setdefault(key, []).append((result, message))
    num_runs = Counter(map(variant_name, results))
    return {key: describe_warning(pairs, num_runs) for key, pairs in occurrences.items()}


def describe_warning(occurrences: Sequence[tuple[Result, str]], num_runs: Counter[str]) -> str:
    """Formats a warning as one note that names the variants which logged it.

    The note quotes the message of the first such run.

    Args:
        occurrences: each result that had the warning, with its message.
        num_runs: the number of runs of each variant, with or without the warning.
    """
    counts = Counter(variant_name(result) for result, _ in occurrences)
    variants = [
        name if count == num_runs[name] else f"{name} in {count} of {num_runs[name]} runs"
        for name, count in counts.items()
    ]
    first, message = occurrences[0]
    note = f"Warning ({'; '.join(variants)}): {message}"
    if all(other == message for _, other in occurrences):
        return note
    seed = "" if first.seed is None else f" with seed {first.seed}"
    return f"{note} (Details are from {variant_name(first)}{seed}.)"


def variant_name(result: Result) -> str:
    return ", ".join(result.labels)
