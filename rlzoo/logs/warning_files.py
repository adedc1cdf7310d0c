"""Records the warnings of a run or an evaluation in `warnings.jsonl`, for a study to show them.

The file has the warnings that rlzoo and the user's code log, and none of other libraries. Each rank
writes a file of its own, as it does with its log.
"""

import json
import logging
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from rlzoo.errors import atomic_write, is_user_code
from rlzoo.utils.cluster import is_first, log_name
from rlzoo.utils.own_files import reserve

WARNINGS = "warnings.jsonl"
# One line of code may word its warning differently for every response.
MAX_PER_LINE = 10
# A number may have a unit, but the digits of a name such as `aime24` or `test-1` are no number.
NUMBER = re.compile(r"(?<![\w.])(?<!\w-)[-+]?\d+(,\d{3})*(\.\d+)?(e[-+]?\d+)?")
PLURAL = re.compile(r"(# \w+)s\b")
EXAMPLE = re.compile(r"""\(such as ('.*?'|".*?"|.*?)\)|\b(0x)?[0-9a-f]{12,}\b""")
LOG_ENTRY = re.compile(r"^\d{4}-\d\d-\d\d [\d:,]+ ([A-Z]+) (\S+): ", re.MULTILINE)


class LoggedWarning(NamedTuple):
    """A line of `warnings.jsonl`.

    Attributes:
        logger: the name of the logger that it was logged with.
        kind: what it shares with the same warning in other words, if `extra={"kind": ...}` said so.
        is_of_start: whether the checks before the first response logged it.
    """

    message: str
    logger: str = ""
    kind: str = ""
    is_of_start: bool = False

    @property
    def key(self) -> str:
        """A text that is equal for warnings that differ only in their numbers and examples."""
        if self.kind:
            return f"{self.logger}: {self.kind}"
        return PLURAL.sub(r"\1", NUMBER.sub("#", EXAMPLE.sub("", self.message)))


class WarningRecorder(logging.Handler):
    """Keeps the first warning with each key, and appends it to a file once it has one."""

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
        except (TypeError, ValueError):
            # The other handlers report a message that does not fit its arguments.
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
    """Collects warnings for `save_warnings`, beginning with the unsaved ones of an outer block."""
    recorder = WarningRecorder()
    outer = active_recorder()
    if outer is not None and outer.path is None:
        recorder.warnings.update(outer.warnings)
    handlers: list[logging.Handler] = [recorder]
    if not logging.getLogger("rlzoo").hasHandlers():
        # Python prints warnings by itself only as long as there is no handler at all.
        handlers.append(logging.StreamHandler())
    root = logging.getLogger()
    for handler in handlers:
        root.addHandler(handler)
    try:
        yield
    finally:
        for handler in handlers:
            root.removeHandler(handler)


def save_warnings(folder: Path, earlier: Iterable[LoggedWarning] = ()) -> None:
    """Writes this rank's warnings so far to a folder, where its further ones will follow.

    Args:
        earlier: those of earlier starts that still hold.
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
    """Replaces the warnings of rank 0. An empty file says that there were none."""
    with atomic_write(reserve(folder, WARNINGS)) as path:
        path.write_text(to_lines(warnings), encoding="utf-8")


def to_lines(warnings: Iterable[LoggedWarning]) -> str:
    return "".join(f"{json.dumps(warning._asdict())}\n" for warning in warnings)


def read_warnings(folder: Path) -> list[LoggedWarning]:
    """Returns the warnings of all ranks of a run or an evaluation, each once."""
    if not (folder / WARNINGS).is_file():
        return warnings_in_log(folder / "log.txt")
    warnings = []
    for path in [folder / WARNINGS, *sorted(folder.glob("warnings.*.jsonl"))]:
        for line in path.read_bytes().splitlines():
            # A kill or a full disk may have cut a line off.
            with suppress(ValueError, TypeError):
                warnings.append(parse_warning(json.loads(line)))
    return distinct(warnings)


def parse_warning(fields: dict[str, object]) -> LoggedWarning:
    """Returns the warning with these fields, or raises a TypeError."""
    match fields:
        case {"message": str(message), "logger": str(logger), "kind": str(kind)}:
            return LoggedWarning(message, logger, kind, fields.get("is_of_start") is True)
    raise TypeError(f"{fields!r:.100} is no warning")


def warnings_in_log(path: Path) -> list[LoggedWarning]:
    """Returns rlzoo's warnings in the log of a version that wrote no `warnings.jsonl`."""
    if not path.is_file():
        return []
    _, *parts = LOG_ENTRY.split(path.read_text("utf-8", errors="replace"))
    return distinct(
        LoggedWarning(" ".join(text.partition("\nTraceback ")[0].split()), logger)
        for level, logger, text in zip(parts[::3], parts[1::3], parts[2::3], strict=True)
        if level == "WARNING" and logger.startswith("rlzoo.")
    )


def distinct(warnings: Iterable[LoggedWarning]) -> list[LoggedWarning]:
    """Returns the first warning with each key."""
    by_key: dict[str, LoggedWarning] = {}
    for warning in warnings:
        by_key.setdefault(warning.key, warning)
    return [*by_key.values()]
