"""Reads the arguments of rlzoo's classes from their source files.

Importing an algorithm imports PyTorch, which takes ten seconds. `--help` and the message for a
misspelt key should not wait for that.
"""

import ast
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]  # the folder that contains the rlzoo package
ARGS_SECTION = re.compile(r"^Args:\n((?: .*\n?)+)", re.MULTILINE)
ARGS_ENTRY = re.compile(r"^ {4}(\w[\w, ]*): (.*(?:\n {5}.*)*)", re.MULTILINE)


class ClassSource(NamedTuple):
    """The parsed `class` statement of a class, and the name of the module that defines it."""

    module: str
    statement: ast.ClassDef

    @property
    def name(self) -> str:
        return self.statement.name

    @property
    def file(self) -> Path:
        return module_file(self.module)

    @property
    def constructor(self) -> ast.FunctionDef | None:
        methods = (x for x in self.statement.body if isinstance(x, ast.FunctionDef))
        return next((method for method in methods if method.name == "__init__"), None)

    def explanations(self) -> dict[str, str]:
        """Returns each argument's description from the class and constructor docstrings."""
        texts = documented_arguments(ast.get_docstring(self.statement))
        if self.constructor is not None:
            texts |= documented_arguments(ast.get_docstring(self.constructor))
        return texts


def documented_arguments(docstring: str | None) -> dict[str, str]:
    """Maps each name in a docstring's `Args:` sections to its text. The input must be dedented."""
    entries = ARGS_ENTRY.findall("".join(ARGS_SECTION.findall(docstring or "")))
    return {name: " ".join(text.split()) for names, text in entries for name in names.split(", ")}


def module_file(module: str) -> Path:
    path = ROOT.joinpath(*module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


@cache
def statements(module: str) -> list[ast.stmt]:
    """Returns a module's top-level statements, including those under `if TYPE_CHECKING`."""
    body = ast.parse(module_file(module).read_text("utf-8")).body
    return [*body, *(inner for x in body if isinstance(x, ast.If) for inner in x.body)]


@cache
def find_class(module: str, name: str) -> ClassSource | None:
    """Finds a class that an rlzoo module defines or imports.

    Returns None for third-party classes.
    """
    for statement in statements(module):
        if isinstance(statement, ast.ClassDef) and statement.name == name:
            return ClassSource(module, statement)
        if isinstance(statement, ast.ImportFrom) and str(statement.module).startswith("rlzoo."):
            if any(alias.name == name for alias in statement.names):
                return find_class(str(statement.module), name)
    return None


def lineage(path: str) -> Iterator[ClassSource]:
    """Yields the class at an import path, followed by its ancestors within rlzoo.

    Only the first base of each class is followed.
    """
    module, _, name = path.rpartition(".")
    cls = find_class(module, name)
    while cls is not None:
        yield cls
        bases = cls.statement.bases
        cls = find_class(cls.module, ast.unparse(bases[0])) if bases else None


def source_arguments(path: str) -> dict[str, ast.expr | None]:
    """Reads a class's constructor arguments and their unevaluated defaults from its source.

    It is the counterpart of `constructor_signature`.

    Inherited arguments come first.
    """
    arguments: dict[str, ast.expr | None] = {}
    for cls in lineage(path):
        if cls.constructor is None:
            continue
        arguments = own_arguments(cls.constructor.args) | arguments
        if cls.constructor.args.kwarg is None:
            break
    return arguments


def own_arguments(signature: ast.arguments) -> dict[str, ast.expr | None]:
    """Maps each named argument of a method to its default, or to None if it is required.

    `self` is left out.
    """
    positional = signature.args[1:]
    required = [None] * (len(positional) - len(signature.defaults))
    defaults = [*required, *signature.defaults, *signature.kw_defaults]
    names = [argument.arg for argument in (*positional, *signature.kwonlyargs)]
    return dict(zip(names, defaults, strict=True))


def literal_defaults(path: str) -> dict[str, Any]:
    """Returns a class's constructor defaults that are literals (numbers, strings, None...)."""
    defaults = {}
    for name, expression in source_arguments(path).items():
        if expression is not None:
            with suppress(ValueError):
                defaults[name] = ast.literal_eval(expression)
    return defaults
