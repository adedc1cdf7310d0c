"""Reads the properties that a reward declares by its parameters and attributes (docs/rewards.md).

Imports nothing heavy, because the command line uses this module before it imports torch.
"""

import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from rlzoo.rewards.inference import Guess, guess_reward
from rlzoo.rewards.inspection import (
    PER_RESPONSE_ARGUMENTS,
    SWIFT_ARGUMENTS,
    TRL_ARGUMENTS,
    Convention,
    accepted,
    convention_of,
    is_model,
    missing_arguments,
    names_response,
)
from rlzoo.utils.signatures import call_signature

# These reward attributes apply only to the `__call__` of the class that sets them. A subclass that
# overrides `__call__` does not inherit them.
OF_CALL = {"by_response", "after_generation", "by_group", "ignores_answer", "accepts_made_up"}


@dataclass(frozen=True)
class Declaration:
    """The properties of a reward that rlzoo knows before calling it.

    `rlzoo.rewards.base.Reward` describes the attributes of the same names.
    """

    convention: Convention
    # Whether the function takes lists with many responses, instead of one response per call.
    takes_lists: bool
    by_response: bool
    by_group: bool
    # Whether the reward compares responses to the same prompt with each other. This is True if it
    # sets `by_group` or takes `group_ids`.
    compares: bool
    after_generation: bool
    # Whether the reward's scores mean correct or wrong. None means that the reward does not say.
    # rlzoo then infers it from the function's parameters and code (`guess`), and from its first
    # scores.
    gives_verdicts: bool | None
    is_relative: bool
    # Whether the reward takes `is_training`, and so may score differently in a validation.
    knows_validation: bool
    # Whether a TRL reward function gets chat messages (True) or plain text (False). With None, it
    # gets messages if the dataset's prompts are chats or the response is a multi-turn episode, and
    # text otherwise.
    reads_messages: bool | None
    takes_environments: bool
    # Whether the reward gets an episode's whole conversation or its environment, and not only the
    # final answer. Always True for functions of TRL and verl.
    reads_episodes: bool
    wrong: float
    excludes: bool
    limits_itself: bool
    accepts_made_up: bool
    guess: Guess
    # The names of the parameters, and the words in the code.
    keywords: frozenset[str]

    @property
    def takes_any_group_size(self) -> bool:
        """Whether the reward function can score groups that differ in size.

        A function for another framework may not, because it may cut its lists into groups of equal
        size.
        """
        return self.convention in ("rlzoo", "per_response") or self.compares

    @property
    def takes_columns(self) -> bool:
        """Whether the function gets the columns of the data as keyword arguments."""
        return self.convention in ("trl", "per_response")

    @property
    def none_is_wrong(self) -> bool:
        """Whether a response counts as wrong when this function returns None for it.

        This applies only if another reward function scores the response, but none that decides
        correctness does. The response is then used for training, as in TRL.
        """
        return self.convention in ("trl", "per_response")


def read_declaration(reward: Any, by_group: bool = False) -> Declaration:
    """Reads the properties of a reward function or callable object into a `Declaration`.

    Args:
        by_group: the value of `Part.by_group`, from the configuration.

    Raises:
        TypeError, ValueError: the reward has no signature.
    """
    parameters = call_signature(reward).parameters
    convention = convention_of(reward)
    guess = guess_about(reward)
    is_per_response = convention == "per_response"
    takes_lists = not is_per_response and (convention != "verl" or "solution_strs" in parameters)
    by_group = by_group or bool(declared(reward, "by_group"))
    is_relative = bool(declared(reward, "is_relative"))
    by_response = bool(declared(reward, "by_response", not takes_lists))
    limits_itself = bool(declared(reward, "limits_itself"))
    # Collect the function's parameter names. Add the words in its source code, because the function
    # may read an argument from `**kwargs`.
    keywords = guess.words | parameters.keys()
    of_episodes = accepted(reward, dict.fromkeys(("messages", "transcripts", "environments")))
    # Functions for TRL and verl get the whole conversation in place of the response.
    gets_conversation = convention in ("trl", "verl")
    takes_environments = "environments" in keywords
    reads_messages = False if guess.is_for_swift else None
    if is_per_response:
        takes_environments = "environment" in parameters
        reads_messages = None if may_take_messages(reward) else False
        gets_conversation = takes_environments or reads_messages is None
        of_episodes = {}
    return Declaration(
        convention=convention,
        takes_lists=takes_lists,
        by_response=by_response and not by_group,
        by_group=by_group,
        compares=by_group or "group_ids" in parameters,
        after_generation=bool(declared(reward, "after_generation")),
        gives_verdicts=gives_verdicts(reward),
        is_relative=is_relative,
        knows_validation=convention == "rlzoo" and "is_training" in parameters,
        reads_messages=declared(reward, "reads_messages", reads_messages),
        takes_environments=takes_environments,
        reads_episodes=gets_conversation or not keywords.isdisjoint(of_episodes),
        wrong=declared(reward, "wrong", 0.0),
        excludes=bool(declared(reward, "excludes")),
        limits_itself=limits_itself,
        accepts_made_up=bool(declared(reward, "accepts_made_up", not limits_itself)),
        guess=guess,
        keywords=frozenset(keywords),
    )


def may_take_messages(function: Any) -> bool:
    """Returns whether a single-response function takes `completion` as verifiers passes it."""
    parameter = call_signature(function).parameters.get("completion")
    return parameter is not None and parameter.annotation not in (str, "str")


def declared(reward: Any, name: str, default: Any = None) -> Any:
    """Looks up an attribute on a reward and on the functions that it wraps.

    Returns `default` if none of them has the attribute.
    """
    for layer in layers(reward):
        if name not in OF_CALL:
            if hasattr(layer, name):
                return getattr(layer, name)
            continue
        for owner in layer.__mro__ if inspect.isclass(layer) else (layer, *type(layer).__mro__):
            attributes = getattr(owner, "__dict__", {})
            if name in attributes:
                return getattr(layer, name)
            if "__call__" in attributes:
                break
    return default


def layers(reward: Any) -> Iterator[Any]:
    """Yields a reward function, then each function inside its `partial` or `wraps` layers."""
    while reward is not None:
        yield reward
        is_partial = isinstance(reward, partial)
        reward = reward.func if is_partial else getattr(reward, "__wrapped__", None)


def gives_verdicts(reward: Any) -> bool | None:
    """Returns whether a reward declares that its scores mean correct or wrong.

    The result is None if the reward does not declare this.
    """
    value = False if declared(reward, "is_relative") else declared(reward, "gives_verdicts")
    return None if value is None else bool(value)


def is_verifier(reward: Any) -> bool:
    """Returns whether a reward checks reference answers, as `math` and `code` do."""
    return declared(reward, "check_prompts") is not None


def guess_about(reward: Any) -> Guess:
    """Guesses which dataset columns a reward function reads, from its parameters and code.

    The `Guess` is empty if the reward is a model or cannot be called.
    """
    if is_model(reward) or not callable(reward):
        return Guess()
    function = partial(reward.__call__, None) if inspect.isclass(reward) else reward
    passed = TRL_ARGUMENTS | SWIFT_ARGUMENTS
    try:
        convention = convention_of(function)
        if convention == "per_response":
            passed = PER_RESPONSE_ARGUMENTS
        required = missing_arguments(function, passed)
    except TypeError, ValueError:
        # A function written in C has no signature.
        return Guess()
    if convention == "per_response":
        # Its parameters name columns as those of a TRL function do, except for the response's.
        convention = "trl"
        required = required if names_response(function) else required[1:]
    guess = guess_reward(reward, convention, required, passed)
    return guess._replace(may_compare=False) if declared(reward, "ignores_answer") else guess
