"""Declares the inputs that an algorithm or a sampler needs.

Examples are a reward that judges correctness, and worked solutions in the data.

`rlzoo.loop.checks.requirement_checks` warns if a run lacks such an input.
"""

import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple, cast, get_args

from rlzoo.errors import UserError

RequirementName = Literal["verdicts", "solutions", "groups", "reward_parts", "turn_states"]
NAMES: tuple[RequirementName, ...] = get_args(RequirementName)


class Requirement(NamedTuple):
    """An input that an algorithm or a sampler needs, such as worked solutions in the data."""

    owner: object  # the algorithm or sampler that needs the input
    name: RequirementName
    # The names of the enabled settings that make the algorithm or sampler need this input. Empty if
    # the input is always needed.
    switches: tuple[str, ...]
    # The name of a setting with which the algorithm or sampler could do without this input.
    alternative: str | None = None


class Declaration(NamedTuple):
    """The inputs that a hook needs, as its `@learns_from(...)` decorator lists them."""

    names: tuple[RequirementName, ...]
    if_set: tuple[str, ...]
    unless_set: str | None = None

    def requirements(self, owner: object) -> list[Requirement]:
        """Returns the inputs that `owner`, an algorithm or sampler, needs under its settings."""
        switches = tuple(name for name in self.if_set if getattr(owner, name))
        if self.if_set and not switches:
            return []
        if self.unless_set and getattr(owner, self.unless_set):
            return []
        return [Requirement(owner, name, switches, self.unless_set) for name in self.names]


_recorded: ContextVar[list[Requirement] | None] = ContextVar("requirements", default=None)


def learns_from[Method: Callable[..., object]](
    *names: RequirementName, if_set: str | Sequence[str] = (), unless_set: str | None = None
) -> Callable[[Method], Method]:
    """Declares which inputs a hook of an algorithm or a sampler needs.

    A run that lacks one warns once, in its first rollout step, and names the setting to change.

    The declaration counts whenever the hook runs in the preparation of a rollout step, as `select`,
    `compute_advantages` and `observe` do, or is a callback's `on_boundary`. So an override keeps it
    if it calls `super()`.

    Args:
        names: "verdicts" (a reward that gives correctness labels), "solutions" (worked
            solutions in the data), "groups" (several responses to a prompt), "reward_parts"
            (several reward functions) or "turn_states" (episodes whose turns have states).
        if_set: names of constructor arguments that the object keeps as attributes. If any are
            given, the declaration applies only while at least one of them is not 0, False or None.
        unless_set: the name of such an argument. The declaration applies only while it is 0, False
            or None.
    """
    if not names or any(name not in NAMES for name in names):
        raise UserError(
            f"@learns_from got {names}. Pass one or more of {', '.join(map(repr, NAMES))}, as in"
            ' @learns_from("verdicts").'
        )
    switches = (if_set,) if isinstance(if_set, str) else tuple(if_set)
    declaration = Declaration(names, switches, unless_set)

    def declare(hook: Method) -> Method:
        @functools.wraps(hook)
        def recording_hook(self: object, /, *args: Any, **kwargs: Any) -> object:
            if (recorded := _recorded.get()) is not None:
                recorded.extend(declaration.requirements(self))
            return hook(self, *args, **kwargs)

        vars(recording_hook)["learns_from"] = (*getattr(hook, "learns_from", ()), declaration)
        return cast(Method, recording_hook)

    return declare


@contextmanager
def record_requirements() -> Iterator[list[Requirement]]:
    """Collects the `@learns_from` declarations of the hooks that run within the block."""
    recorded: list[Requirement] = []
    token = _recorded.set(recorded)
    try:
        yield recorded
    finally:
        _recorded.reset(token)


def declared_requirements(owner: object) -> set[RequirementName]:
    """Returns the inputs that an algorithm or a sampler declares with `@learns_from`.

    The hooks are not run, so a declaration that an override reaches only through `super()` is
    missed.
    """
    hooks = inspect.getmembers_static(type(owner), inspect.isfunction)
    declarations = [x for _, hook in hooks for x in getattr(hook, "learns_from", ())]
    return {requirement.name for x in declarations for requirement in x.requirements(owner)}
