"""Arguments of an algorithm's constructor: errors for unknown ones, and what checkpoints keep."""

import difflib
import inspect
import math
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from lightning import Trainer

from rlzoo.errors import UserError
from rlzoo.models.source import loading_options
from rlzoo.utils import introspection
from rlzoo.utils.introspection import (
    VARIADIC,
    check_argument,
    check_arguments,
    constructor_signature,
    constructors,
)
from rlzoo.utils.values import FACTORY_ARGUMENTS, described, plain_value

NOT_SAVED = "<not saved>"  # stands for a function or an object in hyperparameters
NEEDED_TO_TRAIN = ("optimizer", "scheduler", "teachers")  # a checkpoint loads without them


class UnknownArgument(UserError, TypeError):
    """A constructor got an argument that it does not take."""


def refuse_unknown(algorithm: type, names: Iterable[str]) -> None:
    """Raises an UnknownArgument that says what to use instead of each name, if there is any."""
    problems = [
        f"{algorithm.__name__} has no argument {name}. {advice(algorithm, name)}" for name in names
    ]
    if problems:
        raise UnknownArgument("\n".join(problems))


def advice(algorithm: type, name: str) -> str:
    # Not above, since both import Hydra.
    from rlzoo.config.other_libraries import advice_for_program
    from rlzoo.rollouts.datamodule import RolloutDataModule

    known = constructor_signature(algorithm).parameters
    if translated := advice_for_program(name, known):
        return translated
    for owner in (RolloutDataModule, Trainer):
        if name in constructor_signature(owner).parameters:
            return f"Set {owner.__name__}({name}=...)."
    if similar := difflib.get_close_matches(name, [*known], n=1, cutoff=0.8):
        return f"Did you mean {similar[0]}=?"
    return (
        f"help({algorithm.__name__}) lists its arguments. Data, reward, engine and sampling are"
        " settings of RolloutDataModule."
    )


def given_arguments(
    algorithm: type, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> dict[str, Any]:
    """The arguments of a call of a class by name.

    Raises:
        UserError: the constructor cannot take an argument, or a checkpoint lacks its value.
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
    """Each argument as the first constructor that names it gets it, before any of them runs."""
    left = dict(given)
    converted = dict(given)
    for ancestor in algorithm.__mro__[:-1]:
        if constructor := vars(ancestor).get("__init__"):
            names = left.keys() & inspect.signature(constructor).parameters.keys()
            named = {name: left.pop(name) for name in names}
            if introspection.is_checked(constructor):
                converted |= check_arguments(algorithm, constructor, named)
    return converted


def check_factory(algorithm: type, name: str, factory: object) -> None:
    """Raises a UserError for a number out of bounds in the `partial` of an optimizer or schedule.

    Other libraries take more than torch: Adafactor None for `lr` and a pair for `eps`, and the
    schedules of transformers any number for their steps.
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
    """Raises a UserError for arguments whose values a checkpoint could not hold."""
    missing = [name for name, value in arguments.items() if is_unsaved(value)]
    if missing:
        raise UserError(
            f"The checkpoint lacks the value of {' and '.join(missing)}, since it holds no"
            " functions or objects. Pass it again:"
            f" load_from_checkpoint(path, {', '.join(f'{name}=...' for name in missing)})."
        )


def is_unsaved(value: object) -> bool:
    return isinstance(value, str) and value == NOT_SAVED


def running_arguments(algorithm: object) -> dict[str, Any]:
    """The arguments of a class, defaults included, in the constructors that are building it."""
    values = introspection.running_arguments(algorithm)
    introspection.record_arguments(algorithm, values)
    parameters = constructor_signature(type(algorithm)).parameters
    names = [name for name, parameter in parameters.items() if parameter.kind not in VARIADIC]
    return {name: values[name] for name in names if name in values}


def own_defaults(algorithm: type) -> dict[str, Any]:
    """The defaults of the arguments that the constructor of a class names itself."""
    parameters = next(constructors(algorithm))
    return {p.name: p.default for p in parameters if p.default is not p.empty}


def inherited_names(algorithm: type) -> set[str]:
    """The arguments that a class takes only through `*args` or `**kwargs`."""
    own = {parameter.name for parameter in next(constructors(algorithm))}
    return constructor_signature(algorithm).parameters.keys() - own


def plain_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Arguments as values that loggers and `torch.load(weights_only=True)` read; NOT_SAVED for
    functions and objects."""
    plain = {}
    for name, value in {**arguments, **policy_by_name(arguments)}.items():
        try:
            plain[name] = plain_value(value, lossless=True)
        except TypeError:
            plain[name] = NOT_SAVED
    return plain


def policy_by_name(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The plain arguments that describe a `partial(load_policy, ...)`, if they can."""
    options = loading_options(arguments["policy"]) if "policy" in arguments else {}
    if not options or options["init_from"] or options["trust_remote_code"]:
        return {}
    if options["dtype"] != "float32":
        return {}
    given = {name: options[name] for name in ("lora", "quantization") if options[name] is not None}
    return {"policy": options["path"], **given} if given.keys() <= arguments.keys() else {}
