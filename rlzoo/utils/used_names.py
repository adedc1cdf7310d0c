"""Reads from the bytecode of a class which names its methods use."""

import dis
import inspect
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from types import CodeType, FunctionType

from rlzoo.errors import is_user_code


def names_used_by(cls: type, on_self: bool = False) -> Iterator[str]:
    """Yields the attribute names and string constants that the methods of a class use.

    A method's use of its own name does not count, since that may be a call of `super()`.

    Args:
        on_self: whether only the attributes of `self` count.
    """
    for name, member in vars(cls).items():
        for code in reachable_code(member):
            yield from {*(attributes_of_self(code) if on_self else names_in(code))} - {name}


def names_in_user_code(cls: type) -> Iterator[str]:
    """Yields all names that the methods of a class use, if the user wrote them."""
    for member in vars(cls).values():
        for code in reachable_code(member):
            if is_user_code(code.co_filename):
                yield from names_in(code)


def reachable_code(member: object) -> list[CodeType]:
    """Returns the code of a method or property, and of the user's functions that it refers to."""
    if isinstance(member, property):
        member = member.fget
    elif isinstance(member, cached_property):
        member = member.func
    elif isinstance(member, classmethod):
        member = member.__func__
    function = inspect.unwrap(member) if callable(member) else None
    functions = [function] if isinstance(function, FunctionType) else []
    for caller in functions:
        functions += [x for x in user_functions_of(caller) if x not in functions]
    return [x.__code__ for x in functions]


def user_functions_of(function: FunctionType) -> Iterator[FunctionType]:
    """Yields the user's functions among the global and enclosed variables of a function."""
    values = [function.__globals__.get(name) for name in names_in(function.__code__)]
    for cell in function.__closure__ or ():
        # The cell of a variable that has no value yet raises a ValueError.
        with suppress(ValueError):
            values.append(cell.cell_contents)
    for value in values:
        if isinstance(value, FunctionType) and is_user_code(value.__code__.co_filename):
            yield value


def names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)
        elif isinstance(constant, str):
            yield constant


def attributes_of_self(code: CodeType) -> Iterator[str]:
    for load, read in pairwise(dis.get_instructions(code)):
        # One bytecode instruction may load two variables.
        variable = load.argval[-1:] if isinstance(load.argval, tuple) else (load.argval,)
        if variable == ("self",) and read.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            yield read.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from attributes_of_self(constant)
