"""Lets a package import its exports on first use."""

import ast
import sys
from importlib import import_module


def import_lazily(package: str) -> None:
    """Makes a package import its exports on first use.

    The exports are the names that its `__init__.py` lists as `import NAME as NAME`.
    """
    module = sys.modules[package]
    with open(str(module.__file__), encoding="utf-8") as file:
        imports = [x for x in ast.walk(ast.parse(file.read())) if isinstance(x, ast.ImportFrom)]
    modules = {
        name.name: str(node.module) for node in imports for name in node.names if name.asname
    }

    def load(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value: object = getattr(import_module(modules[name]), name)
        vars(module)[name] = value
        return value

    vars(module).update(__getattr__=load, __all__=sorted(modules), __dir__=lambda: sorted(modules))
