"""Arguments that the classes and functions named by `_target_` take, with their types.

A user's class is imported, and Python names its parents. Functions, and the classes of the
packages that conf/ names, are read from their source, because importing torch and transformers
takes ten seconds.
"""

import ast
import builtins
import inspect
import pydoc
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple, cast, get_type_hints

from rlzoo.compatibility import present_name
from rlzoo.errors import UserError, describe_raised

HYDRA = ("_target_", "_partial_", "_recursive_", "_convert_", "_args_")  # Hydra's own keys
KNOWN_PACKAGES = ("rlzoo", "lightning", "torch", "transformers")  # whose classes conf/ names


class Signature(NamedTuple):
    """Arguments of a `_target_`."""

    arguments: dict[str, Any]  # annotation by name; Any if there is none
    open: bool  # whether it may take other names too
    classes: tuple[str, ...] = ()  # dotted names of the class, and of ancestors that take them


def target_of(node: Mapping[str, Any]) -> Callable[..., Any]:
    """Imports the class or function that a node's `_target_` names.

    Raises:
        UserError: it does not exist.
    """
    path = node["_target_"]
    reason = "there is no such class or function."
    try:
        target = pydoc.locate(path) if isinstance(path, str) else None
    except pydoc.ErrorDuringImport as error:
        target = None
        reason = f"{describe_raised(error.value or error)}."
    if not callable(target):
        raise UserError(f"{path} cannot be imported: {reason}")
    return target


def is_kind(target: object, kind: type) -> bool:
    return isinstance(target, type) and issubclass(target, kind)


def is_known(path: str) -> bool:
    """Whether an import path leads into rlzoo or a library that conf/ names."""
    return path.partition(".")[0] in KNOWN_PACKAGES


def ancestors(target: str | type) -> list[str]:
    """Names of a class, or of the one at an import path, and of its ancestors."""
    if isinstance(target, str):
        module, definition = find(target)
        if isinstance(definition, ast.FunctionDef):
            return []
        if isinstance(definition, ast.ClassDef) and is_known(module):
            return [node.name for _, node in with_ancestors(module, definition)]
        target = cast(type, target_of({"_target_": target}))
    return [base.__name__ for base in getattr(target, "__mro__", ())]


def signature_of(node: Mapping[str, Any]) -> Signature:
    """The arguments of a node's `_target_`, with those that it passes on as `**shared`.

    Raises:
        UserError: the target does not exist.
    """
    module, definition = find(present_name(str(node["_target_"])))
    if isinstance(definition, ast.FunctionDef):
        return arguments_of(module, definition)
    if isinstance(definition, ast.ClassDef) and is_known(module):
        return class_signature(module, definition)
    target = target_of(node)
    if isinstance(target, type):
        return merge_constructors(imported_constructors(target))
    return imported_signature(target)  # an object of a notebook, or a built-in function


@cache
def class_signature(module: str, definition: ast.ClassDef) -> Signature:
    """The arguments of a class of a known package, read from its source."""
    signature = merge_constructors(
        (f"{holder}.{node.name}", parsed_constructor(holder, node))
        for holder, node in with_ancestors(module, definition)
    )
    if signature.arguments:
        return signature
    fields = [x for x in definition.body if isinstance(x, ast.AnnAssign)]  # of a dataclass
    arguments = {ast.unparse(x.target): evaluate(module, x.annotation) for x in fields}
    return signature._replace(arguments=arguments)


def parsed_constructor(module: str, definition: ast.ClassDef) -> Signature | None:
    """The arguments of the `__init__` that a class defines; None if it inherits it."""
    methods = [x for x in definition.body if isinstance(x, ast.FunctionDef)]
    constructors = [method for method in methods if method.name == "__init__"]
    return arguments_of(module, constructors[-1]) if constructors else None


def imported_constructors(cls: type) -> Iterator[tuple[str, Signature | None]]:
    """The dotted name of a class and of each ancestor, with the arguments of its own `__init__`."""
    for base in cls.__mro__[:-1]:
        path = f"{base.__module__}.{base.__name__}"
        module, definition = find(path) if is_known(path) else (path, None)
        if "__init__" not in vars(base):
            yield path, None
        elif isinstance(definition, ast.ClassDef) and not is_dataclass(base):
            yield path, parsed_constructor(module, definition)
        else:
            yield path, annotated_signature(vars(base)["__init__"])


def merge_constructors(constructors: Iterable[tuple[str, Signature | None]]) -> Signature:
    """The arguments of a class and of the ancestors that its `**kwargs` reach.

    Args:
        constructors: the dotted name of each class in the method resolution order, and the
            arguments of its own `__init__`.
    """
    arguments: dict[str, Any] = {}
    is_open = False  # a class outside rlzoo may pass its **kwargs anywhere
    classes: tuple[str, ...] = ()
    for path, signature in constructors:
        classes += (path,)
        if signature is None:
            continue
        inherited = {name: kind for name, kind in signature.arguments.items() if name != "self"}
        # An argument that a subclass passes on without an annotation has that of its base.
        annotated = {
            name: kind
            for name, kind in arguments.items()
            if kind is not Any or name not in inherited
        }
        arguments = inherited | annotated
        if not signature.open:
            break
        is_open = is_open or not path.startswith("rlzoo.")
    return Signature(arguments, is_open, classes)


def annotated_signature(function: Callable[..., Any]) -> Signature:
    """The named arguments of an imported function, with the annotations that can be evaluated."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # built-in functions have none
        return Signature({}, True)
    try:
        hints = get_type_hints(function, include_extras=True)
    except (NameError, TypeError):  # of names that only a type checker imports
        hints = {}
    named = [x.name for x in parameters if x.kind not in (x.VAR_POSITIONAL, x.VAR_KEYWORD)]
    is_open = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    return Signature({name: hints.get(name, Any) for name in named}, is_open)


def with_ancestors(module: str, definition: ast.ClassDef) -> Iterator[tuple[str, ast.ClassDef]]:
    yield module, definition
    for base in definition.bases:
        holder, node = find(f"{module}.{ast.unparse(base)}")
        if isinstance(node, ast.ClassDef):
            yield from with_ancestors(holder, node)


@cache
def arguments_of(module: str, function: ast.FunctionDef) -> Signature:
    named = function.args
    arguments = {
        argument.arg: evaluate(module, argument.annotation)
        for argument in (*named.posonlyargs, *named.args, *named.kwonlyargs)
    }
    return Signature(arguments, named.kwarg is not None)


def imported_signature(target: Callable[..., Any]) -> Signature:
    try:  # `instance`: see `rlzoo.config.local.node`
        parameters = inspect.signature(getattr(target, "instance", target)).parameters.values()
    except (TypeError, ValueError):  # built-in functions have none
        return Signature({}, True)
    is_open = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    return Signature({parameter.name: Any for parameter in parameters}, is_open)


@cache
def definitions(module: str) -> dict[str, ast.AST | str]:
    """What each name of a module is: its definition, or the dotted name that it is imported from.

    Empty if there is no source file, or one that Python cannot read either.
    """
    file = source_file(module)
    if file is None:
        return {}
    try:
        tree = ast.parse(file.read_bytes())
    except SyntaxError:  # `target_of` names the line
        return {}
    names: dict[str, ast.AST | str] = {}
    package = module if file.name == "__init__.py" else module.rpartition(".")[0]
    blocks = [node.body for node in tree.body if isinstance(node, ast.If)]  # TYPE_CHECKING
    for node in (*tree.body, *(node for block in blocks for node in block)):
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
                names[name] = node
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                names[name] = value
            case ast.Import(names=aliases):
                names |= {x.asname or x.name: x.name for x in aliases}
            case ast.ImportFrom(module=source, names=aliases, level=level):
                parents = package.split(".")[: 1 - level or None] if level else []
                holder = ".".join([*parents, *([source] if source else [])])
                names |= {x.asname or x.name: f"{holder}.{x.name}" for x in aliases}
    return names


@cache
def source_file(module: str) -> Path | None:
    top, *rest = module.split(".")
    try:
        spec = find_spec(top) if top else None
    except ValueError:  # of `__main__`
        return None
    if spec is None:
        return None
    bases = [Path(folder, *rest) for folder in spec.submodule_search_locations or ()]
    files = [file for base in bases for file in (base / "__init__.py", Path(f"{base}.py"))]
    if not rest and spec.origin is not None:
        files.append(Path(spec.origin))
    return next((file for file in files if file.is_file() and file.suffix == ".py"), None)


def find(path: str) -> tuple[str, ast.AST | None]:
    """The definition that a dotted name stands for, and its module; None if it is not found."""
    path = present_name(path)
    module, _, name = path.rpartition(".")
    definition = definitions(module).get(name)
    if isinstance(definition, str):
        return (module, None) if definition == path else find(definition)
    return module, definition


class NotLoaded(type):
    """Stands for a class or module of another package; no value of a configuration fits it."""

    def __getattr__(cls, name: str) -> "NotLoaded":
        if name.startswith("_"):
            raise AttributeError(name)
        return cls


class Scope(dict[str, Any]):
    """The names of a module, evaluated when an annotation uses them."""

    def __init__(self, module: str) -> None:
        super().__init__()
        self.module = module

    def __missing__(self, name: str) -> Any:
        if name not in definitions(self.module):
            return getattr(builtins, name)
        source = definitions(self.module)[name]
        if isinstance(source, str) and is_light(source):
            return pydoc.locate(source)
        package = self.module.partition(".")[0]
        if not isinstance(source, str) or re.match(rf"{package}\.\w+\.", source):
            module, definition = find(f"{self.module}.{name}")
            if isinstance(definition, ast.expr):
                return evaluate(module, definition)
        return NotLoaded(name, (), {})


def is_light(path: str) -> bool:
    """Whether a name can be imported without loading torch."""
    light = path.startswith(("rlzoo.values.", "annotated_types.", "pydantic."))
    return light or path.partition(".")[0] in sys.stdlib_module_names


def evaluate(module: str, annotation: ast.expr | None) -> Any:
    """The type that an annotation stands for; Any if there is none or it cannot be evaluated."""
    if annotation is None:
        return Any
    try:
        return eval(ast.unparse(annotation), {}, Scope(module))
    except Exception:  # such as an operator that a class of another package defines
        return Any
