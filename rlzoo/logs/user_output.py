"""Keeps rlzoo's output with the user while vLLM's output is redirected to its log file.

vLLM's native code writes to the file descriptors 1 and 2, so those are what is redirected. Progress
bars and notices write through a `UserStream`, which then takes a duplicate of the original
descriptor. The log messages of rlzoo and of the user's code are passed to such a stream too.
"""

import io
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from threading import RLock
from typing import Any, Literal

from rlzoo.errors import is_user_code

STREAMS: dict[int, Literal["stdout", "stderr"]] = {1: "stdout", 2: "stderr"}
ERASE_LINE = "\r\x1b[2K"

# Within `user_output_kept`, this maps each of the two descriptors to its duplicate.
_duplicates: dict[int, int] = {}
# Within `user_output_kept`, this maps "stdout" and "stderr" to the streams that they were at its
# start. A compiler may replace them, to collect what it prints.
_kept_streams: dict[str, Any] = {}
# A lock keeps its descriptor's duplicate from being made or closed during another thread's write.
# It is reentrant because a signal handler writes too.
_locks = {descriptor: RLock() for descriptor in STREAMS}


def renew_locks() -> None:
    """A forked process lacks the thread that may have held a lock."""
    _locks.update({descriptor: RLock() for descriptor in STREAMS})


os.register_at_fork(after_in_child=renew_locks)


def standard_descriptor(stream: Any) -> int | None:
    """Returns 1 or 2 if a stream writes to that descriptor. A notebook's streams do not."""
    try:
        descriptor: int = stream.fileno()
    except AttributeError, OSError, ValueError:
        return None
    return descriptor if descriptor in STREAMS else None


def without_rich(stream: Any) -> Any:
    """Returns the stream that Rich has replaced, to print what it gets above the live bars."""
    return getattr(stream, "rich_proxied_file", stream)


class UserStream(io.TextIOBase):
    """An unbuffered view of a stream, which the redirection of vLLM's output does not affect."""

    def __init__(self, stream: Any) -> None:
        self.stream = stream
        # Rich's replacement prints through the console, and takes the console's lock before ours.
        is_replaced = stream is not without_rich(stream)
        self.descriptor = None if is_replaced else standard_descriptor(stream)

    @property
    def encoding(self) -> str:  # type: ignore[override]  # The base class declares an attribute.
        return getattr(self.stream, "encoding", None) or "utf-8"

    def isatty(self) -> bool:
        with self._duplicate() as duplicate:
            if duplicate is not None:
                return os.isatty(duplicate)
            return hasattr(self.stream, "isatty") and bool(self.stream.isatty())

    def write(self, text: str, /) -> int:
        with self._duplicate() as duplicate:
            if duplicate is None:
                self.stream.write(text)
                self.stream.flush()
            else:
                # If the reader has left, the stream's own next write deals with that.
                with suppress(OSError), open(duplicate, "wb", closefd=False) as file:
                    file.write(text.encode(self.encoding, "backslashreplace"))
        return len(text)

    @contextmanager
    def _duplicate(self) -> Iterator[int | None]:
        """Yields the descriptor to write to, or None if the stream itself reaches the user."""
        if self.descriptor is None:
            yield None
            return
        with _locks[self.descriptor]:
            yield _duplicates.get(self.descriptor)


def user_stream(name: Literal["stdout", "stderr"]) -> Any:
    """Returns the standard stream that reaches the user."""
    return _kept_streams.get(name, getattr(sys, name))


def print_notice(message: str) -> None:
    """Prints a line to standard error, for a thread or a signal handler that may run any time."""
    UserStream(user_stream("stderr")).write(f"{message}\n")


@contextmanager
def user_output_kept() -> Iterator[None]:
    """Lets rlzoo's output reach the user, however the block redirects the descriptors 1 and 2."""
    if _duplicates:  # An enclosing block does that already.
        yield
        return
    with ExitStack() as stack:
        for descriptor, name in STREAMS.items():
            stack.enter_context(duplicated(descriptor))
            # Rich's replacement of the stream would show vLLM's `print` calls above the bars.
            stream = getattr(sys, name)
            stack.callback(setattr, sys, name, stream)
            setattr(sys, name, without_rich(stream))
            _kept_streams[name] = without_rich(stream)
            stack.callback(_kept_streams.pop, name)
        stack.enter_context(diverted_logs())
        yield


@contextmanager
def diverted_logs() -> Iterator[None]:
    """Prints the log messages of rlzoo and the user through a `UserStream`, on their own lines."""
    with ExitStack() as stack:
        for handler in console_handlers():
            divert = partial(divert_record, handler)
            handler.addFilter(divert)
            stack.callback(handler.removeFilter, divert)
        yield


@contextmanager
def duplicated(descriptor: int) -> Iterator[None]:
    with _locks[descriptor]:
        _duplicates[descriptor] = os.dup(descriptor)
    try:
        yield
    finally:
        with _locks[descriptor]:
            os.close(_duplicates.pop(descriptor))


def console_handlers() -> list[logging.StreamHandler[Any]]:
    """Returns the handlers that may print rlzoo's log messages to the descriptors 1 and 2."""
    handlers = {*logging.root.handlers, *logging.getLogger("rlzoo").handlers, logging.lastResort}
    streaming = [x for x in handlers if isinstance(x, logging.StreamHandler)]
    return [x for x in streaming if standard_descriptor(x.stream) is not None]


def divert_record(handler: logging.StreamHandler[Any], record: logging.LogRecord) -> bool:
    """Shows a record of rlzoo or the user's code. Returns whether it is left to the handler."""
    if record.name.partition(".")[0] != "rlzoo" and not is_user_code(record.pathname):
        return True
    try:
        line = handler.format(record)
    except TypeError, ValueError:
        # The format string does not match its arguments. The handler reports that error.
        return True
    stream = UserStream(handler.stream)
    # On a terminal, the cursor stands at the end of a live bar, which will be drawn again.
    erases = stream.isatty() and handler.stream is without_rich(handler.stream)
    stream.write(f"{ERASE_LINE if erases else ''}{line}{handler.terminator}")
    return False
