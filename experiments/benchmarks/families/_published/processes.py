"""Calls a function in forked processes, since DeepSpeed and vLLM leave state behind, or crash."""

import faulthandler
import gc
import importlib
import multiprocessing
import os
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from typing import Any, NamedTuple

from rlzoo.engines.vllm.errors import describe_cause
from rlzoo.errors import UserError, one_line

SECONDS = 300  # of wall time for one call
FORK = multiprocessing.get_context("fork")


class Failure(Exception):
    """A check has found a wrong result, or a forked process has failed."""


class Reply(NamedTuple):
    value: Any
    error: str | None
    modules: list[str]  # The process has imported these.


def describe_error(error: BaseException) -> str:
    return one_line(error) if isinstance(error, Failure | UserError) else describe_cause(error)


def call_in_child[T](function: Callable[[], T], num_ranks: int = 1) -> T:
    """Returns the function's value on rank 0. Several ranks get the variables that torchrun sets.

    Raises:
        Failure: the function has raised an error on a rank, or a rank has died or hangs.
    """
    variables = rank_variables(num_ranks)
    readers, children = [], []
    try:
        for rank in range(num_ranks):
            reader, writer = FORK.Pipe(duplex=False)
            child = FORK.Process(target=reply, args=(function, variables[rank], writer))
            child.start()
            writer.close()
            readers.append(reader)
            children.append(child)
        replies = receive(readers)
    finally:
        for child in children:
            child.kill()
            child.join()
    import_modules(replies[0].modules)
    value: T = replies[0].value
    return value


def rank_variables(num_ranks: int) -> list[dict[str, str]]:
    if num_ranks == 1:
        return [{}]
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GROUP_RANK": "0"}
    shared |= {"WORLD_SIZE": str(num_ranks), "LOCAL_WORLD_SIZE": str(num_ranks)}
    shared |= {"TORCHELASTIC_RUN_ID": "published", "RLZOO_RUN_NAME": "published"}
    return [shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(num_ranks)]


def reply(function: Callable[[], object], variables: dict[str, str], writer: Connection) -> None:
    """Calls the function in the child, and sends the parent its value or its error."""
    os.environ |= variables
    # If the process hangs, its log says where. `dump_traceback_later` would wait forever for a
    # watchdog thread of the parent, such as pytest's, which the fork has not copied.
    watchdog = threading.Timer(SECONDS - 1, faulthandler.dump_traceback, [2])
    watchdog.daemon = True
    watchdog.start()
    gc.freeze()  # DeepSpeed and vLLM collect garbage many times.
    inherited = set(sys.modules)
    value, problem = None, None
    try:
        value = function()
    except BaseException as error:
        traceback.print_exc()
        problem = describe_error(error)
    sys.stdout.flush()
    sys.stderr.flush()
    writer.send(Reply(value, problem, [name for name in [*sys.modules] if name not in inherited]))


def receive(readers: list[Any]) -> list[Reply]:
    """Returns the reply of each rank. It raises the first error, for which the others may wait."""
    replies: dict[Any, Reply] = {}
    while pending := [reader for reader in readers if reader not in replies]:
        ready: list[Any] = wait(pending, SECONDS)
        if not ready:
            raise Failure(f"no result after {SECONDS} seconds")
        try:
            replies[ready[0]] = ready[0].recv()
        except EOFError:
            raise Failure("the process has died") from None
        if error := replies[ready[0]].error:
            raise Failure(error)
    return [replies[reader] for reader in readers]


def import_modules(names: Iterable[str]) -> None:
    """Imports the modules that a child has needed, so that later children begin with them."""
    for name in names:
        # Some modules have no file, since a library has made them while it ran.
        with suppress(ImportError):
            importlib.import_module(name)
