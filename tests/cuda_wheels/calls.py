"""Reads the driver's log, and finds what makes the values of a run meaningless."""

from collections import defaultdict
from fnmatch import fnmatchcase
from pathlib import Path

import yaml

EXCUSES = Path(__file__).with_name("without_values.yaml")
FAULTS = {  # The log has other kinds of lines, which only say what has run.
    "error": "the driver reports",
    "no-values": "this kernel got no values",
    "untranslated": "this Triton kernel could not be translated",
    "stub": "the stand-in lacks this function",
    "refused": "the stand-in refuses this function",
}

Calls = dict[str, set[str]]


def read_calls(log: Path) -> Calls:
    """Returns the texts of the log's lines by their kind."""
    calls = defaultdict(set)
    for line in log.read_text().splitlines() if log.exists() else ():
        kind, _, text = line.partition(" ")
        calls[kind].add(text)
    return calls


def find_faults(calls: Calls) -> list[str]:
    """Describes each fault for which without_values.yaml has no reason."""
    excuses = yaml.safe_load(EXCUSES.read_text())
    return [
        f"{description}: {text}"
        for kind, description in FAULTS.items()
        for text in sorted(calls[kind])
        if not any(fnmatchcase(text, pattern) for pattern in excuses.get(kind, ()))
    ]
