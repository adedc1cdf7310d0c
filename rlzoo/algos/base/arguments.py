"""Checks the constructor arguments of an algorithm, and converts them for checkpoints."""

import difflib
import math
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from lightning import Trainer

import rlzoo
from rlzoo.errors import UserError
from rlzoo.models.adapter_paths import with_base
from rlzoo.models.paths import is_address
from rlzoo.models.source import loading_options
from rlzoo.utils import introspection
from rlzoo.utils.introspection import (
    VARIADIC,
    check_argument,
    check_arguments,
    constructor_signature,
    constructors,
)
from rlzoo.utils.other_libraries import advice_for_program
from rlzoo.utils.plain_values import described, plain_value
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.values import FACTORY_ARGUMENTS

# In saved hyperparameters, this placeholder replaces a function or an object.
NOT_SAVED = "<not saved>"
# Only training needs these arguments, so they may be missing when a checkpoint is loaded. The
# constructor still asks for `teachers` if `teacher_coef` is above 0.
NEEDED_TO_TRAIN = ("optimizer", "scheduler", "teachers")


class UnknownArgument(UserError, TypeError):
    """A constructor got an argument that it does not take."""


def refuse_unknown(algorithm: type, names: Iterable[str]) -> None:
    """Raises an UnknownArgument with advice for each argument in `names`, if there are any."""
    problems = [
        f"{algorithm.__name__} has no argument {name}. {advice(algorithm, name)}" for name in names
    ]
    if problems:
        raise UnknownArgument("\n".join(problems))


def advice(algorithm: type, name: str) -> str:

    known = constructor_signature(algorithm).parameters
    if translated := advice_for_program(name, known):
        return translated
    for owner in (rlzoo.RolloutDataModule, Trainer):
        if name in constructor_signature(owner).parameters:
            return f"Set {owner.__name__}({name}=...)."
    if similar := difflib.get_close_matches(name, [*known], n=1, cutoff=0.8):
        return f"Did you mean {similar[0]}=?"
    return (
        f"See help({algorithm.__name__}) for its arguments. Pass data, reward, engine and sampling"
        " settings to RolloutDataModule."
    )


def given_arguments(
    algorithm: type, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> dict[str, Any]:
    """Checks the arguments of a constructor call, and returns all of them by name.

    Raises:
        UserError: the constructor does not accept an argument, or a value is `NOT_SAVED`.
    """
    own = next(constructors(algorithm))
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in own):
        names = {parameter.name for parameter in own}
        refuse_unknown(algorithm, [name for name in kwargs if name not in names])
    parameters = constructor_signature(algorithm).parameters.values()
    positional = [p.name for p in parameters if p.kind <= p.POSITIONAL_OR_KEYWORD]
    given = dict(zip(positional, args, strict=False)) | kwargs
    require_saved({name: x for name, x in given.items() if name not in NEEDED_TO_TRAIN})
    return check_given(algorithm, given)


def check_given(algorithm: type, given: Mapping[str, Any]) -> dict[str, Any]:
    """Checks and converts the arguments before any constructor runs.

    The first constructor in the MRO that names an argument decides its type and bounds.
    """
    left = dict(given)
    converted = dict(given)
    for ancestor in algorithm.__mro__[:-1]:
        if constructor := vars(ancestor).get("__init__"):
            names = left.keys() & call_signature(constructor).parameters.keys()
            named = {name: left.pop(name) for name in names}
            if introspection.is_checked(constructor):
                converted |= check_arguments(algorithm, constructor, named)
    return converted


def check_factory(algorithm: type, name: str, factory: object) -> None:
    """Checks the keywords of an optimizer or scheduler given as a `functools.partial`.

    Raises a UserError if a value is out of range.

    Other libraries accept more than torch does. Adafactor accepts None for `lr` and a pair for
    `eps`, and the schedules of transformers accept a float as their number of steps.
    """
    keywords = factory.keywords if isinstance(factory, partial) else {}
    for key in keywords.keys() & FACTORY_ARGUMENTS[name].keys():
        value = described(keywords[key])
        if not isinstance(value, int | float) and key != "betas":
            continue
        if name == "scheduler" and 0 < value < math.inf:
            value = math.ceil(value)
        label = f"{algorithm.__name__}: {key} of {name}"
        check_argument(label, FACTORY_ARGUMENTS[name][key], value)


def require_saved(arguments: Mapping[str, Any]) -> None:
    """Raises a UserError if an argument's value is the placeholder `NOT_SAVED`.

    Checkpoints store this placeholder instead of functions and objects.
    """
    missing = [name for name, value in arguments.items() if is_unsaved(value)]
    if missing:
        raise UserError(
            f"The checkpoint doesn't include {' and '.join(missing)}, because functions, objects"
            " and secrets are not saved. Pass the missing arguments again:"
            " load_from_checkpoint(path,"
            f" {', '.join(f'{name}=...' for name in missing)})."
        )


def check_stored_teacher(stored: Mapping[str, Any], given: Mapping[str, Any]) -> None:
    """Raises a UserError if a checkpoint names a teacher's server that the user has not repeated.

    That server would get the prompts, the responses and the user's key (docs/trust.md).
    """
    teacher = stored.get("teacher")
    models = teacher.values() if isinstance(teacher, Mapping) else [teacher]
    if "teacher" not in given and any(map(is_address, models)):
        raise UserError(
            "A checkpoint can't choose a server. If you trust its teacher, pass it again:"
            f" load_from_checkpoint(path, teacher={teacher!r})."
        )


def is_unsaved(value: object) -> bool:
    return isinstance(value, str) and value == NOT_SAVED


def running_arguments(algorithm: object) -> dict[str, Any]:
    """Returns the algorithm's constructor arguments, including defaults.

    They are read from the `__init__` calls that are still running.
    """
    values = introspection.running_arguments(algorithm)
    introspection.record_arguments(algorithm, values)
    parameters = constructor_signature(type(algorithm)).parameters
    names = [name for name, parameter in parameters.items() if parameter.kind not in VARIADIC]
    return {name: values[name] for name in names if name in values}


def own_defaults(algorithm: type) -> dict[str, Any]:
    """Returns the default values in the class's own constructor, without inherited ones."""
    parameters = next(constructors(algorithm))
    return {p.name: p.default for p in parameters if p.default is not p.empty}


def inherited_names(algorithm: type) -> set[str]:
    """Returns the names of the arguments that a class inherits via `*args` or `**kwargs`.

    Arguments that its own constructor lists are left out.
    """
    own = {parameter.name for parameter in next(constructors(algorithm))}
    return constructor_signature(algorithm).parameters.keys() - own


def plain_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Converts arguments to values that loggers and `torch.load(weights_only=True)` can read.

    Functions and other objects become `NOT_SAVED`.
    """
    plain = {}
    for name, value in {**arguments, **policy_by_name(arguments)}.items():
        try:
            plain[name] = plain_value(value, lossless=True)
        except TypeError:
            plain[name] = NOT_SAVED
    return plain


def policy_by_name(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Converts `policy=partial(load_policy, ...)` to arguments that a checkpoint can store.

    These arguments are `policy`, `lora` and `quantization`.

    Returns an empty dictionary if these arguments cannot describe the same model.
    """
    options = loading_options(arguments["policy"]) if "policy" in arguments else {}
    if not options or options["init_from"] or options["trust_remote_code"]:
        return {}
    if options["dtype"] != "float32":
        return {}
    path = with_base(options["path"], options["base_model"])
    given = {name: options[name] for name in ("lora", "quantization") if options[name] is not None}
    return {"policy": path, **given} if given.keys() <= arguments.keys() else {}
