"""Reads from the bytecode of a class which names its methods use."""

import dis
import inspect
from collections.abc import Container, Iterator
from functools import cached_property
from itertools import pairwise
from types import CodeType


def names_used_by(
    cls: type, on_self: bool = False, methods: Container[str] | None = None
) -> Iterator[str]:
    """Yields the attribute names and string constants that the methods of a class use.

    A method's use of its own name does not count, since that may be a call of `super()`.

    Args:
        on_self: whether only the attributes of `self` count.
        methods: the names of the methods to read; None reads all.
    """
    for name, member in vars(cls).items():
        if methods is not None and name not in methods:
            continue
        function = member.fget if isinstance(member, property) else member
        if isinstance(member, cached_property):
            function = member.func
        if callable(function) and (code := getattr(inspect.unwrap(function), "__code__", None)):
            yield from {*(attributes_of_self(code) if on_self else names_in(code))} - {name}


def names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)
        elif isinstance(constant, str):
            yield constant


def attributes_of_self(code: CodeType) -> Iterator[str]:
    for load, read in pairwise(dis.get_instructions(code)):
        # Since Python 3.13, one bytecode instruction may load two variables.
        variable = load.argval[-1:] if isinstance(load.argval, tuple) else (load.argval,)
        if variable == ("self",) and read.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            yield read.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from attributes_of_self(constant)
