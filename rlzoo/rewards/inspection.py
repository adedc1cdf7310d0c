"""Reads a reward function's calling convention and arguments from its signature.

Imports nothing heavy, because the command line uses this module before it imports torch.
"""

import inspect
from collections.abc import Callable, Container, Mapping
from functools import partial
from typing import Any, Literal

from rlzoo.utils.signatures import call_signature

Convention = Literal["rlzoo", "trl", "verl", "openrlhf", "per_response"]

# The parameter names under which verl's functions take a response.
VERL_RESPONSES = ("solution_str", "model_output", "predict_str")
# Reward functions written for `verifiers` or NeMo-RL take a single response under one of these
# parameter names.
ONE_RESPONSE = ("completion", "response")
ALL_RESPONSES = {"texts", "completions", "completion_ids", "queries", "solution_strs"}
# The arguments that a TRL function gets in addition to the columns of the data.
TRL_ARGUMENTS = {
    "prompts",
    "completions",
    "completion_ids",
    "environments",
    "group_ids",
    "trainer_state",
    "log_extra",
    "log_metric",
}
# The arguments with which ms-swift describes the responses. It also passes `messages` and
# `prompt_id`, which are common names of columns too.
SWIFT_ARGUMENTS = {
    "response_token_ids",
    "finish_reason",
    "is_truncated",
    "request_id",
    "rollout_infos",
    "trajectory_inputs",
}
# `rlzoo.per_response` sets this attribute on the function that it returns.
PER_RESPONSE = "scores_one_response"
# The arguments that such a function gets in addition to the columns of the data.
PER_RESPONSE_ARGUMENTS = {
    *(*ONE_RESPONSE, "completions", "completion_ids", "prompt", "prompt_ids"),
    *("environment", "state", "info", "task"),
}
USE_PER_RESPONSE = (
    "If it scores a single response, wrap it: rlzoo.per_response(FUNCTION), or put"
    " @rlzoo.per_response above its definition."
)


def convention_of(function: Callable[..., Any]) -> Convention:
    """Returns the framework that a reward function was written for.

    TRL passes only keyword arguments, so its functions may take all they need from `**kwargs`.
    """
    parameters = call_signature(function).parameters
    inner = function.func if isinstance(function, partial) else function
    # verl's functions score a single response anyway, and need arguments of their own.
    if getattr(inner, PER_RESPONSE, None) is True and {*VERL_RESPONSES}.isdisjoint(parameters):
        return "per_response"
    if not {"completions", "completion_ids"}.isdisjoint(parameters):
        return "trl"
    if not {*VERL_RESPONSES, "solution_strs"}.isdisjoint(parameters):
        return "verl"
    if {"queries", "labels"} <= parameters.keys():
        return "openrlhf"
    kinds = {parameter.kind for parameter in parameters.values()}
    if inspect.Parameter.VAR_KEYWORD not in kinds:
        return "rlzoo"
    # A function with only `(*args, **kwargs)` is taken for a TRL reward function, because rlzoo's
    # own reward functions name their parameters.
    if inspect.Parameter.VAR_POSITIONAL in kinds:
        return "trl" if len(parameters) == 2 else "rlzoo"
    num_required = len(missing_arguments(function, {}))
    is_trl = 0 < num_required < 3 or len(parameters) == 1 or "environments" in parameters
    return "trl" if is_trl and {"texts", "truncated"}.isdisjoint(parameters) else "rlzoo"


def is_model(reward: object) -> bool:
    """Returns whether a reward is a loaded transformers model, even a compiled or PEFT one."""
    return hasattr(reward, "config") and hasattr(reward, "save_pretrained")


def accepted[T](function: Callable[..., Any], keywords: Mapping[str, T]) -> dict[str, T]:
    """Filters `keywords` down to the arguments that `function` accepts.

    Arguments that a `partial` has already bound are left out too.
    """
    parameters = call_signature(function).parameters
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    configured = function.keywords if isinstance(function, partial) else {}
    names = keywords.keys() if takes_all else keywords.keys() & parameters.keys()
    return {name: keywords[name] for name in keywords if name in names - configured.keys()}


def missing_arguments(function: Callable[..., Any], keywords: Container[str]) -> list[str]:
    """Returns the required parameters of a function that are not in `keywords`."""
    return [
        name
        for name, parameter in call_signature(function).parameters.items()
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        and name not in keywords
    ]


def names_response(function: Callable[..., Any]) -> bool:
    """Returns whether a single-response function takes the response under a known name."""
    names = {*ONE_RESPONSE, "completions", "completion_ids"}
    return not names.isdisjoint(call_signature(function).parameters)


def is_reward_function(function: Callable[..., Any], configured: Container[str]) -> bool:
    """Returns True for a function that scores responses, and False for a reward factory.

    It scores responses if it follows another framework's convention, or requires more than the
    configured arguments.
    """
    return convention_of(function) != "rlzoo" or bool(missing_arguments(function, configured))
