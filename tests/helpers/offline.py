"""Keeps the tests of `make test` off the network, in pytest's processes and those of forked.py."""

import functools
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

REFUSED = "RLZOO_TESTS_OFFLINE"  # variable that is set while a test must be offline
attempts: list[str] = []  # hosts that this process was refused


def is_hub(host: object) -> bool:
    mirror = urlsplit(os.environ.get("HF_ENDPOINT", "")).hostname
    is_mirror = mirror not in (None, "localhost", "127.0.0.1") and host == mirror
    return is_mirror or f".{host}".endswith((".huggingface.co", ".hf.co"))


def guarded(getaddrinfo: Callable[..., Any]) -> Callable[..., Any]:
    """`socket.getaddrinfo`, which does not find the hub while a test must be offline."""

    def resolve(host: Any, *arguments: Any, **options: Any) -> Any:
        if REFUSED in os.environ and is_hub(host):
            attempts.append(host)
            raise socket.gaierror(socket.EAI_NONAME, f"only slow tests may reach {host}")
        return getaddrinfo(host, *arguments, **options)

    return resolve


@functools.cache
def guard_sockets() -> None:
    socket.getaddrinfo = guarded(socket.getaddrinfo)


@contextmanager
def offline() -> Iterator[None]:
    """Refuses the hub, and fails if it was asked for: libraries go on without it silently."""
    attempts.clear()
    os.environ[REFUSED] = "1"
    try:
        yield
    finally:
        os.environ.pop(REFUSED, None)
    assert not attempts, f"The test asked for {attempts[0]}: use a local file, or mark it slow."
