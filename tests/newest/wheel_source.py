"""What a wheel defines, read from its source: nothing of it is imported."""

import ast
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Definition(NamedTuple):
    module: str
    node: ast.AST


def statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Those of a module or class, also within `if` and `try`."""
    for node in body:
        yield node
        if isinstance(node, ast.If | ast.Try):
            yield from statements([*node.body, *node.orelse])


def defined_name(node: ast.stmt) -> str | None:
    if isinstance(node, (ast.ClassDef, *FUNCTIONS)):
        return node.name
    if isinstance(node, ast.Assign):
        return ast.unparse(node.targets[0])
    return ast.unparse(node.target) if isinstance(node, ast.AnnAssign) else None


def texts(node: ast.AST) -> set[str]:
    """All string constants below a node."""
    constants = (x.value for x in ast.walk(node) if isinstance(x, ast.Constant))
    return {value for value in constants if isinstance(value, str)}


class WheelSource:
    def __init__(self, wheel: Path) -> None:
        self.archive = zipfile.ZipFile(wheel)
        names = (name for name in self.archive.namelist() if name.endswith(".py"))
        self.files = {n[:-3].removesuffix("/__init__").replace("/", "."): n for n in names}
        major, minor, *_ = wheel.name.split("-")[1].split(".")
        self.release = int(major), int(minor)
        self.trees: dict[str, ast.Module] = {}

    def tree(self, module: str) -> ast.Module:
        if module not in self.trees:
            self.trees[module] = ast.parse(self.archive.read(self.files[module]))
        return self.trees[module]

    def trees_under(self, package: str) -> list[ast.Module]:
        return [self.tree(name) for name in self.files if f"{name}.".startswith(f"{package}.")]

    def find(self, path: str) -> Definition | None:
        """A module, or what has this dotted name in one."""
        if path in self.files:
            return Definition(path, self.tree(path))
        parent, _, name = path.rpartition(".")
        owner = self.namespace(parent) if parent else None
        if owner is None:
            return None
        if isinstance(owner.node, ast.Module):
            return self.find_in_module(owner.module, name)
        return self.members(owner).get(name)

    def namespace(self, path: str) -> Definition | None:
        """A module or a class, also that of a global instance; None for any other value."""
        found = self.find(path)
        if found and isinstance(found.node, ast.Assign) and isinstance(found.node.value, ast.Call):
            found = self.find(f"{found.module}.{ast.unparse(found.node.value.func)}")
        return found if found and isinstance(found.node, ast.Module | ast.ClassDef) else None

    def lacks(self, path: str) -> bool:
        """Whether a name is known to be missing; attributes of values are not."""
        parent = path.rpartition(".")[0]
        if self.find(path) is not None:
            return False
        return not parent or self.namespace(parent) is not None or self.lacks(parent)

    def find_class(self, name: str, package: str) -> Definition:
        """The class of this name, wherever it is in a package."""
        modules = (x for x in self.files if x.startswith(f"{package}."))
        text = f"\nclass {name}(".encode()
        (module,) = (x for x in modules if text in self.archive.read(self.files[x]))
        return self.find(f"{module}.{name}")

    def find_in_module(self, module: str, name: str) -> Definition | None:
        is_package = self.files[module].endswith("__init__.py")
        for node in statements(self.tree(module).body):
            if defined_name(node) == name:
                return Definition(module, node)
            for alias in node.names if isinstance(node, ast.ImportFrom) else ():
                if (alias.asname or alias.name) == name:
                    parents = module.rsplit(".", node.level - is_package)[:1] if node.level else []
                    return self.find(".".join(filter(None, [*parents, node.module, alias.name])))
        return None

    def members(self, owner: Definition) -> dict[str, Definition]:
        """Those of a class and its bases, with the attributes that its methods set."""
        if not isinstance(owner.node, ast.ClassDef):
            return {}
        found = {}
        for base in reversed(owner.node.bases):
            if parent := self.find(f"{owner.module}.{ast.unparse(base).partition('[')[0]}"):
                found |= self.members(parent)
        for node in ast.walk(owner.node):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                if ast.unparse(node.value) == "self":
                    found.setdefault(node.attr, Definition(owner.module, node))
        named = {defined_name(node): node for node in statements(owner.node.body)}
        return found | {n: Definition(owner.module, node) for n, node in named.items() if n}

    def parameters(self, called: Definition) -> dict[str, bool]:
        """The named parameters of a function or class, and whether each is required."""
        if isinstance(called.node, FUNCTIONS):
            return function_parameters(called.node.args)
        members = self.members(called)
        if "__init__" in members:
            return self.parameters(members["__init__"])
        fields = {n: x.node for n, x in members.items() if isinstance(x.node, ast.AnnAssign)}
        kept = (n for n, field in fields.items() if "ClassVar" not in ast.unparse(field.annotation))
        return {name: fields[name].value is None for name in kept}


def function_parameters(arguments: ast.arguments) -> dict[str, bool]:
    positional = [*arguments.posonlyargs, *arguments.args]
    num_required = len(positional) - len(arguments.defaults)
    found = {x.arg: i < num_required for i, x in enumerate(positional)}
    keywords = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    found |= {x.arg: default is None for x, default in keywords}
    return {name: is_required for name, is_required in found.items() if name not in ("self", "cls")}
