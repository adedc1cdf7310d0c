"""Inspects, validates and records the constructor arguments of classes."""

import copy
import dataclasses
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import wraps
from inspect import Parameter, Signature
from types import CodeType
from typing import Any, ForwardRef, get_args

from rlzoo.declarations import Declaration, declarations_in, without_declarations
from rlzoo.errors import UserError
from rlzoo.utils.paths import expand_home
from rlzoo.utils.plain_values import described
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.values import WrongValueError, convert_argument, is_path
from rlzoo.utils.weak_cache import weak_cache

# The instance attribute that stores the arguments for `constructor_arguments`.
RECORD = "_constructor_arguments"
# The name of the instance attribute that lists the omitted constructor arguments; see
# `defaulted_arguments`.
DEFAULTS = "_default_arguments"
# The name of a marker attribute. A constructor has it if it validates its arguments; see
# `is_checked`.
IS_CHECKED = "checks_arguments"
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def constructor_signature(cls: type) -> Signature:
    """Returns a class's constructor signature, including the arguments that it inherits.

    `*args` and `**kwargs` are replaced by the arguments of the next constructor in the method
    resolution order.

    Each argument gets its default from the first constructor that names it, and its annotation from
    the first that annotates it. `*args` and `**kwargs` remain if the last constructor has them too.
    """
    own, *inherited = [*constructors(cls)] or [[]]
    for parent in inherited:
        if not any(parameter.kind in VARIADIC for parameter in own):
            break
        own = merged(own, parent)
    # Skip Signature's validation, because an argument with a default may come before a parent's
    # required argument.
    return Signature(own, __validate_parameters__=False)


def constructors(cls: type) -> Iterator[list[Parameter]]:
    """Yields the parameters, without `self`, of each `__init__` of a class and its ancestors."""
    for ancestor in cls.__mro__[:-1]:
        if "__init__" not in vars(ancestor):
            continue
        parameters = list(call_signature(vars(ancestor)["__init__"]).parameters.values())
        has_self = parameters[0].kind not in VARIADIC
        yield parameters[1:] if has_self else parameters


def merged(own: list[Parameter], parent: list[Parameter]) -> list[Parameter]:
    """Merges a constructor's parameters with those of its parent's constructor.

    The constructor is assumed to pass its `*args` and `**kwargs` on to the parent.
    """
    kinds = {parameter.kind for parameter in own}
    passes_args = Parameter.VAR_POSITIONAL in kinds
    passes_kwargs = Parameter.VAR_KEYWORD in kinds
    annotations = {parameter.name: parameter.annotation for parameter in parent}
    parameters = {}
    for parameter in own:
        if parameter.kind in VARIADIC:
            continue
        if parameter.annotation is Parameter.empty:
            annotation = annotations.get(parameter.name, Parameter.empty)
            parameter = parameter.replace(annotation=annotation)
        parameters[parameter.name] = parameter
    for parameter in parent:
        kind = reachable_kind(parameter, passes_args, passes_kwargs)
        if kind is not None and parameter.name not in parameters:
            parameters[parameter.name] = parameter.replace(kind=kind)
    return sorted(parameters.values(), key=lambda parameter: parameter.kind)


def reachable_kind(
    parameter: Parameter, by_position: bool, by_name: bool
) -> inspect._ParameterKind | None:
    """Returns how a subclass accepts a parent's argument: by position, by keyword or both.

    The result is the parameter's kind, or None if the subclass cannot pass it on.
    """
    if parameter.kind in (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL):
        return parameter.kind if by_position else None
    if parameter.kind in (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD):
        return parameter.kind if by_name else None
    return parameter.kind if by_position else Parameter.KEYWORD_ONLY


class ReadableSignature(Signature):
    """A signature that prints one argument per line, with its default but no annotation.

    Annotations with bounds are too long to read, and the docstrings explain the values.
    """

    def format(self, **_: Any) -> str:
        lines = []
        previous = Parameter.POSITIONAL_OR_KEYWORD.value
        for parameter in self.parameters.values():
            if parameter.kind is Parameter.KEYWORD_ONLY and previous < Parameter.VAR_POSITIONAL:
                lines.append("    *,\n")
            lines.append(f"    {parameter.replace(annotation=Parameter.empty)},\n")
            previous = parameter.kind
        return f"(\n{''.join(lines)})"

    def __str__(self) -> str:
        return self.format()


def readable(signature: Signature) -> Signature:
    return ReadableSignature([*signature.parameters.values()], __validate_parameters__=False)


class ClassSignature:
    """A `__signature__` descriptor that makes `help` show a class's inherited arguments.

    It returns `constructor_signature` for the class and for each of its subclasses, so
    `inspect.signature` shows these arguments too.
    """

    def __get__(self, instance: object, owner: type) -> Signature | None:
        return readable(constructor_signature(owner)) if instance is None else None


def checked[Class: type](cls: Class) -> Class:
    """Decorates a class so that its constructor validates, converts and records its arguments."""
    return checks_arguments(records_arguments(cls))


def records_arguments[Class: type](cls: Class) -> Class:
    """Decorates a class to record its constructor's arguments for `constructor_arguments`."""
    wrap_constructor(cls, record_call)
    return cls


def checks_arguments[Class: type](cls: Class) -> Class:
    """Decorates a class so that its constructor's arguments pass through `check_arguments`.

    The constructor of an undecorated subclass is not checked, because it may give an argument
    another meaning than an ancestor does.
    """
    wrap_constructor(cls, convert_call)
    if "__init__" in vars(cls):
        vars(vars(cls)["__init__"])[IS_CHECKED] = True
    return cls


def is_checked(constructor: Callable[..., None]) -> bool:
    return hasattr(constructor, IS_CHECKED)


def wrap_constructor(
    cls: type, prepare: Callable[[object, Callable[..., None], inspect.BoundArguments], None]
) -> None:
    """Wraps a class's own constructor so that `prepare(instance, constructor, call)` runs first."""
    constructor = vars(cls).get("__init__")
    if constructor is None:
        return
    signature = call_signature(constructor)

    @wraps(constructor)
    def construct(self: Any, /, *args: Any, **kwargs: Any) -> None:
        try:
            call = signature.bind(self, *args, **kwargs)
        except TypeError:
            call = None
        if call is None:
            # The arguments do not fit the signature. Call the constructor anyway, so that it raises
            # a TypeError that names the class.
            constructor(self, *args, **kwargs)
            return
        prepare(self, constructor, call)
        constructor(*call.args, **call.kwargs)

    # This signature is shown by `help`, and read by `inspect.getfullargspec`, which Lightning uses.
    vars(construct)["__signature__"] = readable(signature)
    type.__setattr__(cls, "__init__", construct)


def convert_call(
    instance: object, constructor: Callable[..., None], call: inspect.BoundArguments
) -> None:
    call.arguments.update(check_arguments(type(instance), constructor, call.arguments))
    # Do not add the `DEFAULTS` attribute to a dataclass, which should have no attributes besides
    # its fields.
    if not dataclasses.is_dataclass(instance):
        is_unset = vars(instance).setdefault(DEFAULTS, {})
        for name in call.signature.parameters:
            is_unset.setdefault(name, name not in call.arguments)


def record_call(
    instance: object, constructor: Callable[..., None], call: inspect.BoundArguments
) -> None:
    complete = copy.copy(call)
    complete.apply_defaults()
    record_arguments(instance, named_arguments(complete) | running_arguments(instance))


def check_arguments(
    owner: Callable[..., Any], constructor: Callable[..., Any], arguments: Mapping[str, Any]
) -> dict[str, Any]:
    """Validates the arguments of a function or constructor, and converts them to their types.

    Args:
        owner: the class or function that was called, which the error message names.

    Raises:
        UserError: a value does not fit its annotation.
    """
    converted = dict(arguments)
    for name, annotation in annotations_of(constructor).items():
        if name in arguments:
            label = f"{owner.__name__}: {name}"
            converted[name] = check_argument(label, annotation, arguments[name])
    return converted


def check_argument(label: str, annotation: Any, value: object) -> Any:
    """Calls `rlzoo.utils.values.convert_argument`, and prefixes its errors with `label`.

    It also expands `~` in a path.
    """
    try:
        return convert_argument(annotation, expand_home(value) if is_path(annotation) else value)
    except WrongValueError as problem:
        raise UserError(f"{label} {problem}") from None


@weak_cache
def annotations_of(constructor: Callable[..., None]) -> dict[str, Any]:
    """Maps each named argument to its annotation, keeping type and bounds.

    `Declaration` metadata, which describes a setting without limiting its value, is removed.
    """
    return {name: without_declarations(x) for name, x in whole_annotations(constructor).items()}


def declared_by[Declared: Declaration](
    function: Callable[..., Any], kind: type[Declared]
) -> dict[str, Declared]:
    """Maps a function's arguments to their `Annotated` metadata of class `kind`, if any."""
    return {
        name: declaration
        for name, annotation in whole_annotations(function).items()
        for declaration in declarations_in(annotation)
        if isinstance(declaration, kind)
    }


@weak_cache
def whole_annotations(constructor: Callable[..., None]) -> dict[str, Any]:
    """Returns the evaluated annotations of named arguments, skipping any that fail to evaluate.

    Those use names that only a type checker can see.
    """
    names = getattr(inspect.unwrap(constructor), "__globals__", {})
    annotations = {}
    for name, parameter in call_signature(constructor).parameters.items():
        annotation = parameter.annotation
        if parameter.kind in VARIADIC or annotation is Parameter.empty:
            continue
        with suppress(NameError, AttributeError, SyntaxError, TypeError):
            is_text = isinstance(annotation, str)
            annotations[name] = eval(annotation, names) if is_text else evaluated(annotation)
    return annotations


def evaluated(annotation: Any) -> Any:
    """Returns an annotation unchanged, or raises NameError if it uses an undefined name."""
    if isinstance(annotation, ForwardRef):
        return annotation.evaluate()
    for argument in get_args(annotation):
        evaluated(argument)
    return annotation


def named_arguments(call: inspect.BoundArguments) -> dict[str, Any]:
    """Returns a call's arguments by name, including `**kwargs` but not `self` or `*args`."""
    values: dict[str, Any] = {}
    for name, parameter in list(call.signature.parameters.items())[1:]:
        if parameter.kind is Parameter.VAR_KEYWORD:
            values |= call.arguments[name]
        elif parameter.kind is not Parameter.VAR_POSITIONAL:
            values[name] = call.arguments[name]
    return values


def running_calls(instance: object) -> Iterator[tuple[Callable[..., None], dict[str, Any]]]:
    """Yields the `__init__` calls of `instance` that are on the call stack, innermost first.

    Each item is the function with its arguments.
    """
    by_code: dict[CodeType | None, Callable[..., None]] = {}
    for ancestor in type(instance).__mro__[:-1]:
        if "__init__" in vars(ancestor):
            constructor = inspect.unwrap(vars(ancestor)["__init__"])
            by_code[getattr(constructor, "__code__", None)] = constructor
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code in by_code:
            call = inspect.getargvalues(frame)
            if call.args and call.locals.get(call.args[0]) is instance:
                yield by_code[frame.f_code], {name: call.locals.get(name) for name in call.args[1:]}
        frame = frame.f_back


def running_arguments(instance: object) -> dict[str, Any]:
    """Collects the named arguments of the instance's `__init__` calls on the call stack.

    Default values are included.

    As in Lightning's `save_hyperparameters`, a subclass's value replaces that of its parent.
    """
    values: dict[str, Any] = {}
    for _, arguments in running_calls(instance):
        values |= arguments
    return values


def record_arguments(instance: object, arguments: Mapping[str, Any]) -> None:
    """Stores constructor arguments on an instance, keeping any that a subclass stored first."""
    # Nothing is stored on a dataclass, because its fields already hold the arguments.
    if dataclasses.is_dataclass(instance):
        return
    record = vars(instance).setdefault(RECORD, {})
    record |= {name: described(x) for name, x in arguments.items() if name not in record}


def constructor_arguments(instance: object) -> dict[str, Any]:
    """Returns the arguments that an object was built with, or {} if it did not record them.

    The result has the arguments that the object's class accepts, including defaults. They are in
    the form of `rlzoo.utils.plain_values.described`: plain values, with a text such as `<function
    my_reward>` in place of each object.
    """
    if dataclasses.is_dataclass(instance):
        names = [field.name for field in dataclasses.fields(instance) if field.init]
        return {name: described(getattr(instance, name)) for name in names}
    record = getattr(instance, "__dict__", {}).get(RECORD, {})
    parameters = constructor_signature(type(instance)).parameters if record else {}
    is_open = any(parameter.kind is Parameter.VAR_KEYWORD for parameter in parameters.values())
    return {name: value for name, value in record.items() if is_open or name in parameters}


def defaulted_arguments(instance: object) -> set[str]:
    """Returns the names of the arguments that were left at their defaults.

    That means that neither the caller nor a subclass passed them to the first rlzoo constructor
    that names them.
    """
    return {name for name, is_unset in vars(instance).get(DEFAULTS, {}).items() if is_unset}
