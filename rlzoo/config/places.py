"""The places in stored settings that may name a class or a function, and what each asks for."""

import inspect
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any, NamedTuple

from rlzoo.config.environment_class import is_for_gymnasium
from rlzoo.utils.targets import ancestors, is_routine

REWARD_PARAMETERS = (  # a reward has all of one of these
    {"prompts", "texts"},
    *({name} for name in ("completions", "completion_ids", "environments")),  # TRL
    *({name} for name in ("solution_str", "solution_strs", "model_output", "predict_str")),  # verl
    {"queries", "labels"},  # OpenRLHF
)


class Place(NamedTuple):
    """What a stored name may stand for, unless it is in one of the user's own modules."""

    noun: str  # for messages
    has_interface: Callable[[Any], bool]
    packages: tuple[str, ...]  # that hold rlzoo's own components of this kind
    excluded: tuple[str, ...] = ()  # packages within these that hold none

    def has_module(self, module: str) -> bool:
        """Whether a module of rlzoo may define a component for this place."""
        return is_within(module, self.packages) and not is_within(module, self.excluded)


def is_within(module: str, packages: tuple[str, ...]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def is_reward(target: Any) -> bool:
    """Whether a function or class is a reward or makes one, by the names of its parameters."""
    if "WeightedReward" in ancestors(target):
        return True
    function = target if is_routine(target) else target.__call__
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and any(
        required <= names for names in parameter_names(code) for required in REWARD_PARAMETERS
    )


def parameter_names(code: CodeType) -> Iterator[set[str]]:
    """Those of a function, and of each function that is defined in it."""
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
    signatures = map(inspect.signature, filter(inspect.isfunction, constructors))
    return has_methods(target, "load") and any("template" in x.parameters for x in signatures)


def is_environment(target: Any) -> bool:
    return has_methods(target, "prepare", "begin", "check_episodes")


def is_tool(target: Any) -> bool:
    """Whether a function can be described to the policy."""
    from transformers.utils.chat_template_utils import get_json_schema

    if inspect.isclass(target):
        return False
    try:
        get_json_schema(target if is_routine(target) else target.__call__)
    except Exception:  # of several kinds, and whatever evaluating an annotation raises
        return False
    return True


def is_environment_class(target: Any) -> bool:
    """Whether a class is a game, or has public methods which all are tools."""
    if not inspect.isclass(target):
        return False
    methods = dict(inspect.getmembers(target, inspect.isfunction))
    others = ("reset", "get_reward", "close")
    tools = [method for name, method in methods.items() if name[0] != "_" and name not in others]
    return is_for_gymnasium(target) or (bool(tools) and all(map(is_tool, tools)))


def is_agent(target: Any) -> bool:
    return inspect.isfunction(target) and [*inspect.signature(target).parameters][:1] == ["client"]


EXAMPLES = ("rlzoo.environments.examples",)
REWARD = Place("reward", is_reward, ("rlzoo.rewards",), excluded=("rlzoo.rewards.incentives",))
TEMPLATE = Place(
    "prompt template",
    is_template,
    ("rlzoo.data",),
    excluded=("rlzoo.data.tasks", "rlzoo.data.vision"),
)
SOURCE = Place("source of prompts", is_source, ("rlzoo.data",), excluded=("rlzoo.data.vision",))
ENVIRONMENT = Place("environment", is_environment, ("rlzoo.environments",))
ENVIRONMENT_CLASS = Place("environment class", is_environment_class, EXAMPLES)
AGENT = Place("agent", is_agent, EXAMPLES)
TOOL = Place("tool", is_tool, EXAMPLES)


def place_of(key: str) -> Place:
    """The place of the `_target_` in the mapping at a dotted key. Rewards may be nested in any
    component, as arguments."""
    if key == "environment":
        return ENVIRONMENT
    if key.startswith("reward"):  # its parts may have any names
        return REWARD
    return {"template": TEMPLATE, "data": SOURCE}.get(key.rpartition(".")[2], REWARD)
