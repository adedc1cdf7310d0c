"""Defines which classes and functions are allowed at each key of a saved run's settings.

A key that holds a component is called a place.

Each such place, such as a reward or a tool, requires a certain interface.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any, NamedTuple

from rlzoo.data.environment_targets import is_for_gymnasium
from rlzoo.types.sources import Source
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import ancestors, is_routine

# A function counts as a reward if its parameters include every name in one of these sets.
REWARD_PARAMETERS = (
    {"prompts", "texts"},
    # TRL's reward functions
    *({name} for name in ("completions", "completion_ids", "environments")),
    # These parameters identify verl's reward functions.
    *({name} for name in ("solution_str", "solution_strs", "model_output", "predict_str")),
    {"queries", "labels"},  # OpenRLHF's reward functions
)


class Place(NamedTuple):
    """A kind of component, such as a reward or a tool, and the interface that it must have.

    Classes and functions in the user's own modules are exempt from these requirements.
    """

    # What error messages call this kind of component.
    noun: str
    has_interface: Callable[[Any], bool]
    # The packages that contain rlzoo's own components of this kind.
    packages: tuple[str, ...]
    # The subpackages of `packages` that contain no such components.
    excluded: tuple[str, ...] = ()

    def has_module(self, module: str) -> bool:
        """Returns whether an rlzoo module may define a component of this kind."""
        return is_within(module, self.packages) and not is_within(module, self.excluded)


def is_within(module: str, packages: tuple[str, ...]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def is_reward(target: Any) -> bool:
    """Guesses from parameter names whether a callable is a reward or a reward factory."""
    if "WeightedReward" in ancestors(target):
        return True
    function = target if is_routine(target) else target.__call__
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and any(
        required <= names for names in parameter_names(code) for required in REWARD_PARAMETERS
    )


def parameter_names(code: CodeType) -> Iterator[set[str]]:
    """Yields the set of parameter names of a function, and of each function nested in it."""
    yield set(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from parameter_names(constant)


def has_methods(target: Any, *names: str) -> bool:
    return inspect.isclass(target) and all(callable(getattr(target, x, None)) for x in names)


def is_template(target: Any) -> bool:
    return has_methods(target, "encode", "add_tools")


def is_source(target: Any) -> bool:
    constructors = (vars(base).get("__init__") for base in getattr(target, "__mro__", ()))
    signatures = map(call_signature, filter(inspect.isfunction, constructors))
    return has_methods(target, "load") and any("template" in x.parameters for x in signatures)


def is_environment(target: Any) -> bool:
    return has_methods(target, "prepare", "begin", "check_episodes")


def is_tool(target: Any) -> bool:
    """Returns whether a function is a valid tool: transformers can build its JSON schema."""
    from transformers.utils.chat_template_utils import get_json_schema

    if inspect.isclass(target):
        return False
    try:
        get_json_schema(target if is_routine(target) else target.__call__)
    except Exception:
        # `get_json_schema` raises several kinds of errors, and evaluating an annotation can raise
        # anything.
        return False
    return True


def is_environment_class(target: Any) -> bool:
    """Returns whether a class has Gymnasium's interface, or public methods that are tools.

    In the second case, all public methods except `reset`, `get_reward` and `close` must be tools.
    """
    if not inspect.isclass(target):
        return False
    methods = dict(inspect.getmembers(target, inspect.isfunction))
    others = ("reset", "get_reward", "close")
    tools = [method for name, method in methods.items() if name[0] != "_" and name not in others]
    return is_for_gymnasium(target) or (bool(tools) and all(map(is_tool, tools)))


def is_agent(target: Any) -> bool:
    return inspect.isfunction(target) and [*call_signature(target).parameters][:1] == ["client"]


EXAMPLES = ("rlzoo.environments.examples",)
REWARD = Place("reward", is_reward, ("rlzoo.rewards",), excluded=("rlzoo.rewards.incentives",))
TEMPLATE = Place(
    "prompt template",
    is_template,
    ("rlzoo.data",),
    excluded=("rlzoo.data.tasks", "rlzoo.data.vision"),
)
SOURCE = Place("source of prompts", is_source, ("rlzoo.data",), excluded=("rlzoo.data.vision",))
MIXED_SOURCE = Place("source of a mixture", lambda target: target is Source, (Source.__module__,))
ENVIRONMENT = Place("environment", is_environment, ("rlzoo.environments",))
ENVIRONMENT_CLASS = Place("environment class", is_environment_class, EXAMPLES)
AGENT = Place("agent", is_agent, EXAMPLES)
TOOL = Place("tool", is_tool, EXAMPLES)


def place_of(key: str) -> Place:
    """Returns the kind of component, such as a reward, that is allowed at a dotted key.

    The default is a reward, because rewards may be nested in any component as arguments.
    """
    if key == "environment":
        return ENVIRONMENT
    # Check for a reward key first. A term of a reward sum may have any name, such as "data", so its
    # key could look like that of another component.
    if key.startswith("reward"):
        return REWARD
    if re.fullmatch(r"data\.sources\.[^.]+", key):
        return MIXED_SOURCE
    return {"template": TEMPLATE, "data": SOURCE}.get(key.rpartition(".")[2], REWARD)
