"""Imports and checks a user's environment class, tool or agent function."""

import inspect
from collections.abc import Mapping
from functools import partial
from importlib.util import find_spec
from typing import Any

from rlzoo.errors import UserError
from rlzoo.utils.optional_packages import install_command
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import target_of

METHODS = (
    "An environment is a class with a reset(self, **row) method, which receives the dataset "
    "columns and may return text for the question. Its public methods are the policy's tools, and "
    "need type annotations and a docstring. It may also define get_reward(self)."
)
AGENT_USAGE = (
    "An agent is a function such as solve(client, question, **row), which calls the policy with"
    " client.chat.completions.create and returns the final answer as text, or the reward as a"
    " number. Choose it with agent=MODULE.FUNCTION."
)
AGENT_PACKAGES = ("openai", "aiohttp")


def import_path(path: str) -> Any:
    """Imports and returns the function or class at an import path."""
    try:
        return target_of({"_target_": path})
    except UserError as error:
        is_elsewhere = path.startswith("__main__.")
        fix = " Move it from your script to an importable module." if is_elsewhere else ""
        raise UserError(f"environment: {error}{fix}") from error


def tool_name(tool: Any) -> str:
    """Returns the name by which the policy calls a tool (function, `partial` or callable)."""
    default = tool_name(tool.func) if isinstance(tool, partial) else type(tool).__name__
    return str(getattr(tool, "__name__", default))


def check_environment_class(target: Any) -> None:
    """Raises a UserError with usage advice if `target` cannot create an environment."""
    if isinstance(target, Mapping):
        raise UserError(
            "environment is a dictionary of several environments, which is not supported. Pass one"
            " class whose reset(**row) reads the column `environment`."
        )
    if not callable(target):
        raise UserError(
            f"environment is an instance of {type(target).__name__}, but each response needs its "
            f"own. Pass the class, or a function that creates one. {METHODS}"
        )


def check_agent(target: Any) -> None:
    """Raises a UserError if the user's agent function is invalid, or a package is missing."""
    if missing := [name for name in AGENT_PACKAGES if find_spec(name) is None]:
        raise UserError(
            f"agent= needs the package {missing[0]}. Install it: {install_command('agents')}"
        )
    if inspect.isclass(target) or not callable(target):
        raise UserError(f"agent={target!r:.80} is not a function. {AGENT_USAGE}")
    if inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target):
        raise UserError(
            f"agent={tool_name(target)} is a generator, but it must return a value. {AGENT_USAGE}"
        )
    try:
        call_signature(target).bind_partial(None)
    except TypeError:
        raise UserError(
            f"agent={tool_name(target)} has no client parameter. {AGENT_USAGE}"
        ) from None


def has_reward(environment: Any) -> bool:
    """Returns whether an environment class provides its own reward."""
    if isinstance(environment, partial):
        return has_reward(environment.func)
    is_game = inspect.isclass(environment) and is_for_gymnasium(environment)
    return is_game or callable(getattr(environment, "get_reward", None))


def is_for_gymnasium(target: Any) -> bool:
    """Returns whether a class is a Gymnasium-style environment rather than a set of tools.

    It must have `reset` and `step`. Unless it derives from Gymnasium's base class, either `reset`
    must not accept a data row, or `step` must not be a valid tool.
    """
    if not (hasattr(target, "reset") and inspect.isfunction(getattr(target, "step", None))):
        return False
    if any(base.__module__ in ("gymnasium.core", "gym.core") for base in target.__mro__):
        return True
    try:
        call_signature(target.reset).bind_partial(question="", answer="", prompt=[])
    except TypeError:
        return True
    signature = call_signature(target.step)
    _, *arguments = signature.parameters.values()
    # A tool with arguments must describe them in an `Args:` section.
    is_described = "Args:" in (target.step.__doc__ or "")
    has_types = all(argument.annotation is not argument.empty for argument in arguments)
    return bool(arguments) and not (is_described and has_types)
