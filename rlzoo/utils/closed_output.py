"""Handles a standard output that nobody reads any more, such as a closed pipe or terminal.

A command that only prints ends then. A command that trains goes on, and discards its output.
"""

import io
import os
import select
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TextIO


class OutputClosed(SystemExit):
    """Ends a command without a traceback when the reader of its output has left."""


class ExitingOutput(io.FileIO):
    """Standard output that exits quietly when the pipe is closed, as by `rlzoo ... | head`."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            discard_output(self.fileno())
            raise OutputClosed(128 + signal.SIGPIPE) from None


def exit_when_output_closes() -> None:
    """Makes the process exit quietly when it prints to a closed pipe."""
    if (old := sys.__stdout__) and old is sys.stdout and not old.isatty():
        output = io.BufferedWriter(ExitingOutput(old.fileno(), "w", closefd=False))
        sys.stdout = io.TextIOWrapper(output, old.encoding, old.errors, line_buffering=True)


@contextmanager
def output_may_close() -> Iterator[None]:
    """Discards what the block prints once stdout or stderr cannot be written to.

    Ctrl-C on `rlzoo run | tee log` ends `tee` at once, while the run has yet to save.
    """
    with ExitStack() as stack:
        for stream in {sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__}:
            if isinstance(stream, io.TextIOWrapper):
                stack.enter_context(guarded(stream, "write"))
                stack.enter_context(guarded(stream, "flush"))
                # Python exits with an error if its own last flush fails.
                stack.callback(flush_if_open, stream)
        yield


@contextmanager
def guarded(stream: TextIO, name: str) -> Iterator[None]:
    """Makes a method of a stream switch to /dev/null when it fails.

    The stream itself is changed, since log handlers and progress bars keep references to it.
    """
    method: Callable[..., Any] = getattr(stream, name)
    was_replaced = name in vars(stream)

    def call(*arguments: Any) -> Any:
        try:
            return method(*arguments)
        except OSError, OutputClosed:
            discard_output(stream.fileno())
            discard_closed_outputs()
            return method(*arguments)

    setattr(stream, name, call)
    try:
        yield
    finally:
        if was_replaced:
            setattr(stream, name, method)
        else:
            vars(stream).pop(name, None)


def flush_if_open(stream: TextIO) -> None:
    if not stream.closed:
        stream.flush()


def discard_closed_outputs() -> None:
    """Redirects stdout and stderr if their reader has left, before a child process inherits them.

    Otherwise a program that a reward starts would fail when it prints.
    """
    poll = select.poll()
    for descriptor in (1, 2):
        poll.register(descriptor, select.POLLOUT)
    for descriptor, events in poll.poll(0):
        if events & (select.POLLERR | select.POLLHUP):
            discard_output(descriptor)


def discard_output(descriptor: int) -> None:
    """Redirects a file descriptor to /dev/null, so that later writes cannot fail."""
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), descriptor)
