"""Types with bounds for annotating settings, and error messages for invalid values.

`convert_value` checks a value against such a type. Constructors apply it to their arguments
(`rlzoo.utils.introspection.checked`), and `rlzoo.config.schema` applies it to a configuration
before anything is built.
"""

import json
import math
import operator
import os
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, reduce
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Union

from annotated_types import Ge, Gt, Le, Lt, MinLen
from pydantic import ConfigDict, StringConstraints, TypeAdapter, ValidationError
from pydantic.errors import PydanticUserError
from pydantic_core import SchemaError

from rlzoo.errors import shorten
from rlzoo.utils.plain_values import DESCRIPTION, described, plain_value


class Hint(NamedTuple):
    """`Annotated` metadata that adds a sentence of advice to an invalid value's error."""

    text: str


class InvalidValue:
    """The annotation for an argument that a configuration must not set."""


class WrongValueError(ValueError):
    """Raised if a value does not fit its annotation.

    The message omits the argument's name, as in "must be a number".
    """


# Marks a string as the path of a file or folder, in which ~ means the home folder.
IS_PATH = "path"
# Marks a number as an upper limit, which may be infinite.
IS_LIMIT = "limit"
# Marks a learning rate. It may be given as a string, because YAML reads 1e-6 as a string.
IS_RATE = "rate"

AtLeast0 = Annotated[int, Ge(0)]
AtLeast1 = Annotated[int, Ge(1)]
AtLeast2 = Annotated[int, Ge(2)]
# Seeds must be in numpy's range, because Lightning also seeds numpy.
Seed = Annotated[int, Ge(0), Lt(2**32)]
Threads = Annotated[int, Ge(1), Le(4096)]
Positive = Annotated[float, Gt(0)]
NonNegative = Annotated[float, Ge(0)]
Limit = Annotated[float, Gt(0), IS_LIMIT]
CountLimit = Annotated[int, Ge(0), IS_LIMIT]
Share = Annotated[float, Ge(0), Le(1)]
ShareAbove0 = Annotated[float, Gt(0), Le(1)]
ShareBelow1 = Annotated[float, Ge(0), Lt(1)]
Text = Annotated[str, MinLen(1)]
Device = Annotated[
    str,
    StringConstraints(pattern=r"^(auto|cpu|cuda(:\d+)?)$"),
    Hint("Use auto, cpu, cuda or cuda:NUMBER"),
]
# The values of the `precision` setting, as Lightning spells them.
Precision = Literal[
    "32-true", "bf16-mixed", "bf16-true", "64-true", 32, "32", 64, "64", "bf16", None
]
PathText = Annotated[str, MinLen(1), IS_PATH]

# Strict mode stops pydantic from converting values, such as a string to a number or 1 to true. The
# allowed conversions are in `equal_values`. Values are validated as JSON, so that a list is
# accepted for a tuple.
STRICT = ConfigDict(strict=True, allow_inf_nan=False, arbitrary_types_allowed=True)

# The types of settings that several algorithms share.
FixedRate = Annotated[float, Ge(0), IS_RATE]
PositiveRate = Annotated[float, Gt(0), IS_RATE]
# "auto" is explained in `rlzoo.learning.auto_lr`.
LearningRate = FixedRate | Literal["auto"]
# The choices for the advantage of a response that is alone in its group: 0, or its reward.
Singleton = Literal["zero", "reward"]
# `clip_low` must be below 1, because 1 - clip_low has to stay positive.
ClipLow = Annotated[
    Annotated[float, Gt(0), Lt(1)] | None,
    Hint("The ratio is clipped at 1 - clip_low; PPO uses 0.2"),
]
ClipHigh = Annotated[Limit | None, Hint("The ratio is clipped at 1 + clip_high; PPO uses 0.2")]
DualClip = Annotated[
    Annotated[float, Gt(1), IS_LIMIT] | None,
    Hint("It caps the loss of a negative advantage at this multiple; Minimalist and GVM use 3"),
]
GroupSize = Annotated[
    Annotated[int, Ge(2)] | None, Hint("A group needs at least two responses to compare")
]
TISCap = Annotated[float, Ge(1), IS_LIMIT] | None
OverlongBuffer = Annotated[ShareBelow1, Hint("It is a fraction of the length limit; DAPO uses 0.2")]
Temperature = Annotated[Positive, Hint("Greedy decoding (0) is only for evaluation")]

# Bounded types for the arguments of optimizers and schedules, whose own annotations have no bounds.
FACTORY_ARGUMENTS: dict[str, dict[str, Any]] = {
    "optimizer": {
        "lr": LearningRate,
        **dict.fromkeys(("weight_decay", "eps", "momentum"), NonNegative),
        "betas": Sequence[ShareBelow1],
    },
    "scheduler": {"num_warmup_steps": AtLeast0, "num_training_steps": AtLeast1},
}


def convert_value(annotation: Any, value: object) -> Any:
    """Returns `value`, or an equal value that fits the annotation, such as 4 for 4.0 or True for 1.

    Args:
        annotation: the argument's annotation. If pydantic cannot read it, any value fits.
        value: a plain value, made of numbers, strings, lists, mappings and None.

    Raises:
        WrongValueError: the value does not fit, with a message such as "must be a number, above 0,
            got nan".
    """
    for candidate in equal_values(annotation, value):
        if fits(annotation, candidate):
            return candidate
    hints = [f" {item.text}." for item in metadata(annotation) if isinstance(item, Hint)]
    if isinstance(value, int | float) and fits(annotation, "text"):
        hints.append(QUOTES)
    hint = "".join(hints)
    raise WrongValueError(f"must be {describe_type(annotation)}, got {value_text(value)}.{hint}")


def convert_argument(annotation: Any, value: object) -> Any:
    """Validates and converts a Python argument, such as a NumPy number or a path.

    It applies `convert_value`.

    Objects are returned unchecked, unless the argument takes only numbers; the code that uses them
    must check them. If the argument accepts objects, only numbers are checked.
    """
    if annotation is Any:
        return value
    plain = described(value)
    if takes_objects(annotation) and type(plain) not in (int, float):
        return value
    if DESCRIPTION.search(repr(plain)) and not takes_only_numbers(annotation):
        return value
    converted = convert_value(annotation, plain)
    if converted is not plain:
        return tuple(converted) if isinstance(value, tuple) else converted
    if isinstance(value, Mapping) or mentions(annotation, Path):
        return value
    try:
        # With `lossless`, tuples stay tuples.
        return plain_value(value, lossless=True)
    except TypeError:
        # `lossless=True` fails for tensors, enums and NumPy booleans, so return them converted to
        # plain Python values.
        return plain


def equal_values(annotation: Any, value: object) -> Iterator[object]:
    """Yields `value`, then conversions that the user may have meant, such as 4 for 4.0."""
    yield value
    yield with_integers(value)
    if type(value) is int and value in (0, 1):
        yield bool(value)
    if isinstance(value, str) and mentions(annotation, IS_RATE):
        with suppress(ValueError):
            yield float(value)


def with_integers(value: object) -> object:
    """Converts whole floats such as 1e3 to integers, including those in lists and dicts."""
    if isinstance(value, list):
        return [with_integers(item) for item in value]
    if isinstance(value, dict):
        return {key: with_integers(item) for key, item in value.items()}
    return int(value) if isinstance(value, float) and value.is_integer() else value


def takes_only_numbers(annotation: Any) -> bool:
    """Returns whether an annotation allows only numbers, booleans, None or literal strings."""
    has_numbers = any(mentions(annotation, kind) for kind in (int, float, bool))
    others = (str, Any, Sequence, Mapping, list, tuple, dict)
    return has_numbers and not any(mentions(annotation, kind) for kind in others)


def takes_objects(annotation: Any) -> bool:
    """Returns whether an annotation allows functions or objects, and not only plain values."""
    origin = typing.get_origin(annotation)
    parts = typing.get_args(annotation)
    if origin is Literal:
        return False
    if origin is Annotated:
        return takes_objects(parts[0])
    if origin in (Union, Sequence, Mapping, list, tuple, dict):
        return any(map(takes_objects, parts))
    return (origin or annotation) not in (
        *NAMES.keys() - {typing.SupportsFloat},
        Ellipsis,
        Path,
        os.PathLike,
    )


def fits(annotation: Any, value: object) -> bool:
    if refuses(annotation):
        return False
    plain = without_hints(annotation)
    parts = typing.get_args(plain)
    # Compare the types too: Python treats 1, 1.0 and True as equal, but Lightning does not.
    if typing.get_origin(plain) is Literal:
        return any(type(part) is type(value) and part == value for part in parts)
    if typing.get_origin(plain) is Union:
        return any(fits(part, value) for part in parts)
    is_list = typing.get_origin(plain) in (Sequence, list) or Ellipsis in parts
    if is_list and parts and isinstance(value, list) and not all(fits(parts[0], x) for x in value):
        # An item of the list has the wrong type. The pydantic check below could miss this, because
        # pydantic accepts 1.0 for `Literal[1]`.
        return False
    if plain is typing.SupportsFloat:
        return isinstance(value, typing.SupportsFloat)
    if IS_LIMIT in metadata(plain) and value == math.inf:
        return True
    try:
        if (adapter := adapter_of(annotation)) is not None:
            adapter.validate_json(json.dumps(value, default=str))
    except ValidationError:
        return False
    except TypeError:
        # Another package's annotation may be unhashable, so it cannot be checked and is accepted.
        return True
    return True


def metadata(annotation: Any) -> tuple[Any, ...]:
    """Returns the metadata of an `Annotated` type, or () for other annotations."""
    return typing.get_args(annotation)[1:] if typing.get_origin(annotation) is Annotated else ()


def without_hints(annotation: Any) -> Any:
    """Unwraps `Annotated[T, ...]` to T if its metadata are only `Hint`s (error advice).

    Other annotations are returned unchanged.
    """
    items = metadata(annotation)
    only_hints = items and all(isinstance(item, Hint) for item in items)
    return typing.get_args(annotation)[0] if only_hints else annotation


def without_null(annotation: Any) -> Any:
    """Removes None from a union type. Returns other annotations unchanged."""
    if typing.get_origin(annotation) is not Union:
        return annotation
    parts = [part for part in typing.get_args(annotation) if part is not type(None)]
    return reduce(operator.or_, parts)


@cache
def adapter_of(annotation: Any) -> TypeAdapter[Any] | None:
    try:
        return TypeAdapter(annotation, config=STRICT)
    except PydanticUserError, SchemaError:
        return None


def describe_type(annotation: Any) -> str:
    """Describes an annotation in words, such as "a whole number, at least 1, or null"."""
    origin = typing.get_origin(annotation)
    inner = typing.get_args(annotation)
    if origin is Annotated:
        limits = [text for item in inner[1:] if (text := describe_bound(item))]
        return ", ".join([describe_type(inner[0]), *limits])
    if origin is Union:
        # If a union allows a float, leave out other plain classes. torch's optimizers also accept a
        # tensor for a number, but the error message should not mention tensors.
        if float in inner:
            inner = tuple(part for part in inner if part in NAMES or typing.get_origin(part))
        texts = dict.fromkeys(map(describe_type, inner))
        ordered = sorted(texts, key=lambda text: text == "null")
        return (", or " if "," in "".join(ordered) else " or ").join(ordered)
    if origin is Literal:
        return (
            "one of " + ", ".join(map(value_text, inner))
            if len(inner) > 1
            else value_text(inner[0])
        )
    if origin is tuple and Ellipsis not in inner:
        return f"a list of {len(inner)}: {', '.join(map(describe_type, inner))}"
    kind = origin or annotation
    if kind in NAMES:
        return NAMES[kind]
    if isinstance(kind, type) and issubclass(kind, Mapping):
        return "a mapping of names to values"
    if isinstance(kind, type) and issubclass(kind, typing.Sequence | tuple | set | frozenset):
        items = [describe_type(part) for part in inner if part is not Ellipsis]
        return f"a list, each {items[0]}" if items else "a list"
    if kind is Callable or isinstance(kind, type):
        return "a mapping with a _target_"
    return str(annotation)


NAMES = {
    int: "a whole number",
    float: "a number",
    typing.SupportsFloat: "a number",
    bool: "true or false",
    str: "text",
    type(None): "null",
    None: "null",
    InvalidValue: "left out",
    Any: "anything",
}


def describe_bound(item: object) -> str | None:
    """Describes a bound such as `Ge(1)` as "at least 1"; returns None for other metadata."""
    match item:
        case Ge(ge=low):
            return f"at least {low:,}"
        case Gt(gt=low):
            return f"above {low:,}"
        case Le(le=high):
            return f"at most {high:,}"
        case Lt(lt=high):
            return f"below {high:,}"
        case MinLen(min_length=1):
            return "not empty"
    return None


def value_text(value: object) -> str:
    """Formats a value for a message, cut to 80 characters.

    None and booleans are spelled as in YAML.
    """
    if value is None or isinstance(value, bool):
        return {None: "null", True: "true", False: "false"}[value]
    return shorten(repr(value))


QUOTES = (
    " A string that looks like a number must be quoted for both Hydra and the shell: \"key='1e5'\"."
)


def is_path(annotation: Any) -> bool:
    """Returns whether an annotation marks its argument as a path."""
    return mentions(annotation, IS_PATH)


def mentions(annotation: Any, item: object) -> bool:
    """Returns whether an annotation contains a given type or metadata item, at any depth."""
    if annotation is item or typing.get_origin(annotation) is item:
        return True
    return any(mentions(part, item) for part in typing.get_args(annotation))


def refuses(annotation: Any) -> bool:
    """Returns whether an annotation forbids setting its argument in a configuration."""
    return InvalidValue in (annotation, *typing.get_args(annotation))
