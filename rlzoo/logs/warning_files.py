"""Records the warnings of a run or an evaluation in `warnings.jsonl`.

The report of a study, which compares several runs, shows these warnings.

The file holds the warnings that rlzoo and the user's code log, but not those of other libraries.
Each rank writes its own file, as with `log.txt`.
"""

import json
import logging
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import starmap
from pathlib import Path
from typing import NamedTuple

from rlzoo.errors import is_user_code
from rlzoo.migration.results import warnings_in_log
from rlzoo.redaction import redacted_logs
from rlzoo.utils.atomic_files import atomic_write
from rlzoo.utils.cluster import is_first, log_name
from rlzoo.utils.own_files import reserve

WARNINGS = "warnings.jsonl"
# At most this many distinct warnings are kept per line of code, since one line may word its warning
# differently for every response.
MAX_PER_LINE = 10
# Matches a number, even before a unit, but not the digits in a name such as `aime24` or `test-1`.
NUMBER = re.compile(r"(?<![\w.])(?<!\w-)[-+]?\d+(,\d{3})*(\.\d+)?(e[-+]?\d+)?")
PLURAL = re.compile(r"(# \w+)s\b")
EXAMPLE = re.compile(r"""\(such as ('.*?'|".*?"|.*?)\)|\b(0x)?[0-9a-f]{12,}\b""")


class LoggedWarning(NamedTuple):
    """A line of `warnings.jsonl`.

    Attributes:
        logger: the name of the logger that it was logged with.
        kind: a label from `extra={"kind": ...}` that marks differently worded warnings as the same
            one; empty if there is none.
        is_of_start: whether it was logged by the first start-up checks, before `save_warnings` was
            called.
    """

    message: str
    logger: str = ""
    kind: str = ""
    is_of_start: bool = False

    @property
    def key(self) -> str:
        """A deduplication key. It ignores the numbers and examples in the warning's message."""
        if self.kind:
            return f"{self.logger}: {self.kind}"
        return PLURAL.sub(r"\1", NUMBER.sub("#", EXAMPLE.sub("", self.message)))


class WarningRecorder(logging.Handler):
    """A logging handler that records warnings, dropping duplicates by `LoggedWarning.key`.

    Once `path` is set, it also appends each new warning to that file.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.warnings: dict[str, LoggedWarning] = {}
        self.counts = Counter[tuple[str, int]]()
        self.path: Path | None = None

    def emit(self, record: logging.LogRecord) -> None:
        if record.name.partition(".")[0] != "rlzoo" and not is_user_code(record.pathname):
            return
        try:
            message = " ".join(record.getMessage().split())
        except TypeError, ValueError:
            # The format string does not match its arguments. The other handlers report that error.
            return
        kind = str(getattr(record, "kind", None) or "")
        warning = LoggedWarning(message, record.name, kind, is_of_start=self.path is None)
        line = record.pathname, record.lineno
        if warning.key in self.warnings or self.counts[line] == MAX_PER_LINE:
            return
        self.counts[line] += 1
        self.warnings[warning.key] = warning
        if self.path is not None:
            # A full disk must not turn a warning into an error.
            with suppress(OSError), self.path.open("a", encoding="utf-8") as file:
                file.write(to_lines([warning]))


def active_recorder() -> WarningRecorder | None:
    handlers = reversed(logging.getLogger().handlers)
    return next((handler for handler in handlers if isinstance(handler, WarningRecorder)), None)


@contextmanager
def recording_warnings() -> Iterator[None]:
    """Collects the warnings logged within the block, so that `save_warnings` can write them.

    Warnings that an enclosing block has collected but not saved are included. Secrets are removed
    from all that is logged within the block.
    """
    recorder = WarningRecorder()
    outer = active_recorder()
    if outer is not None and outer.path is None:
        recorder.warnings.update(outer.warnings)
    handlers: list[logging.Handler] = [recorder]
    if not logging.getLogger("rlzoo").hasHandlers():
        # Add a handler that prints the warnings. Python's default printing applies only if there
        # are no handlers, so adding the recorder turns it off.
        handlers.append(logging.StreamHandler())
    root = logging.getLogger()
    for handler in handlers:
        root.addHandler(handler)
    try:
        with redacted_logs():
            yield
    finally:
        for handler in handlers:
            root.removeHandler(handler)


def save_warnings(folder: Path, earlier: Iterable[LoggedWarning] = ()) -> None:
    """Writes this rank's warnings so far to a file in `folder`. Later warnings are appended.

    Args:
        earlier: the warnings from earlier starts of the run that still apply.
    """
    recorder = active_recorder()
    if recorder is None:
        return
    recorder.path = folder / Path(log_name().replace("log", "warnings", 1)).with_suffix(".jsonl")
    recorder.warnings = {warning.key: warning for warning in earlier} | recorder.warnings
    if is_first():
        write_warnings(folder, recorder.warnings.values())
    elif recorder.warnings or recorder.path.exists():
        recorder.path.write_text(to_lines(recorder.warnings.values()), encoding="utf-8")


def write_warnings(folder: Path, warnings: Iterable[LoggedWarning]) -> None:
    """Overwrites the warnings file of rank 0. An empty file means that there were no warnings."""
    with atomic_write(reserve(folder, WARNINGS)) as path:
        path.write_text(to_lines(warnings), encoding="utf-8")


def to_lines(warnings: Iterable[LoggedWarning]) -> str:
    return "".join(f"{json.dumps(warning._asdict())}\n" for warning in warnings)


def read_warnings(folder: Path) -> list[LoggedWarning]:
    """Returns the warnings of all ranks of a run or an evaluation, each once."""
    if not (folder / WARNINGS).is_file():
        return distinct(starmap(LoggedWarning, warnings_in_log(folder / "log.txt")))
    warnings = []
    for path in [folder / WARNINGS, *sorted(folder.glob("warnings.*.jsonl"))]:
        for line in path.read_bytes().splitlines():
            # A kill or a full disk may have cut a line off.
            with suppress(ValueError, TypeError):
                warnings.append(parse_warning(json.loads(line)))
    return distinct(warnings)


def parse_warning(fields: dict[str, object]) -> LoggedWarning:
    """Builds a warning from a JSON line's fields, or raises a TypeError if they are invalid."""
    match fields:
        case {"message": str(message), "logger": str(logger), "kind": str(kind)}:
            return LoggedWarning(message, logger, kind, fields.get("is_of_start") is True)
    raise TypeError(f"{fields!r:.100} is no warning")


def distinct(warnings: Iterable[LoggedWarning]) -> list[LoggedWarning]:
    """Removes duplicate warnings, keeping the first one for each `LoggedWarning.key`."""
    by_key: dict[str, LoggedWarning] = {}
    for warning in warnings:
        by_key.setdefault(warning.key, warning)
    return [*by_key.values()]
