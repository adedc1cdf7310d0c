"""Finds the code that a planted fault changes, by the name of its function and by its structure.

Names of variables, attributes and functions may differ from those in `planted.yaml`, so that a
rename breaks no planted fault.
"""

import ast
import copy
from collections.abc import Iterator
from pathlib import Path

Names = dict[str, str]  # a name of the pattern -> the name in its place in the source
NAMES = {"id", "attr", "arg", "name", "asname", "module"}  # fields of nodes that hold names
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def definitions(tree: ast.AST, prefix: str = "") -> Iterator[tuple[str, ast.AST]]:
    """Functions, classes and constants with their dotted names."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, DEFINITIONS):
            yield prefix + node.name, node
            yield from definitions(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from ((prefix + t.id, node) for t in targets if isinstance(t, ast.Name))


class Package:
    """The definitions of rlzoo and rlzoo_bench, looked up by name."""

    def __init__(self, folder: Path) -> None:
        files = [*folder.glob("rlzoo/**/*.py"), *folder.glob("experiments/benchmarks/**/*.py")]
        self.trees = {path: ast.parse(path.read_text()) for path in files}
        self.found: dict[str, tuple[Path, str]] = {}  # dotted path -> file, name in it
        for path, tree in self.trees.items():
            module = ".".join(path.relative_to(folder).with_suffix("").parts)
            self.found |= {f"{module}.{name}": (path, name) for name, _ in definitions(tree)}

    def find(self, target: str) -> tuple[Path, str]:
        """The file of a definition, and its name there.

        Args:
            target: the end of its dotted path, such as `GRPO.select` or `advantages.whiten`.

        Raises:
            ValueError: there is none, or more than one.
        """
        ending = f".{target}"
        names = [name for name in self.found if name.endswith(ending) or name == target]
        if len(names) != 1:
            raise ValueError(f"{target} must be defined once; found: {names or 'nothing'}")
        return self.found[names[0]]

    def plant(self, target: str, old: str, new: str) -> tuple[Path, str]:
        """The file of a definition, and its source with `old` replaced by `new` in it."""
        path, name = self.find(target)
        tree = copy.deepcopy(self.trees[path])
        replace_code(dict(definitions(tree))[name], old, new)
        return path, ast.unparse(tree)

    def check(self, target: str, old: str, new: str) -> None:
        """Raises a ValueError if `plant` would."""
        path, name = self.find(target)
        replace_code(copy.deepcopy(dict(definitions(self.trees[path]))[name]), old, new)


def same(pattern: object, node: object, names: Names) -> bool:
    """Whether both have one structure, under one-to-one names, which are noted."""
    if isinstance(pattern, list):
        return (
            isinstance(node, list)
            and len(pattern) == len(node)
            and all(same(p, n, names) for p, n in zip(pattern, node, strict=True))
        )
    if not isinstance(pattern, ast.AST):
        return bool(type(pattern) is type(node) and pattern == node)
    if type(pattern) is not type(node):
        return False
    for field, value in ast.iter_fields(pattern):
        other = getattr(node, field)
        if field in NAMES and isinstance(value, str) and isinstance(other, str):
            if names.setdefault(value, other) != other:
                return False
        elif field not in ("ctx", "type_comment", "kind") and not same(value, other, names):
            return False
    return len(set(names.values())) == len(names)


def matches(tree: ast.AST, pattern: list[ast.stmt]) -> Iterator[tuple[list[ast.AST], int, Names]]:
    """Lists that hold the pattern's statements, the index of the first, and the names there."""
    for node in ast.walk(tree):
        for _, body in ast.iter_fields(node):
            if isinstance(body, list) and body and isinstance(body[0], ast.stmt):
                for i in range(len(body) - len(pattern) + 1):
                    names: Names = {}
                    if same(pattern, body[i : i + len(pattern)], names):
                        yield body, i, names


class Renamed(ast.NodeTransformer):
    """Puts the source's names into code of a pattern."""

    def __init__(self, names: Names) -> None:
        self.names = names

    def generic_visit(self, node: ast.AST) -> ast.AST:
        for field, value in ast.iter_fields(node):
            if field in NAMES and isinstance(value, str):
                setattr(node, field, self.names.get(value, value))
        return super().generic_visit(node)


class Replaced(ast.NodeTransformer):
    """Replaces one expression."""

    def __init__(self, old: ast.expr, new: ast.expr) -> None:
        self.old, self.new = old, new

    def visit(self, node: ast.AST) -> ast.AST:
        return self.new if node is self.old else self.generic_visit(node)


def replace_code(node: ast.AST, old: str, new: str) -> None:
    """Replaces code within a definition: an expression, or statements.

    Raises:
        ValueError: code like `old` does not stand there exactly once.
    """
    before, after = ast.parse(old).body, ast.parse(new).body
    single = len(before) == len(after) == 1
    expression = before[0].value if single and isinstance(before[0], ast.Expr) else None
    if expression is None or not isinstance(after[0], ast.Expr):
        found = list(matches(node, before))
        count = len(found)
        if count == 1:
            body, start, names = found[0]
            body[start : start + len(before)] = [Renamed(names).visit(s) for s in after]
    else:
        places: list[tuple[ast.expr, Names]] = []
        for each in ast.walk(node):
            names = {}
            if isinstance(each, ast.expr) and same(expression, each, names):
                places.append((each, names))
        count = len(places)
        if count == 1:
            Replaced(places[0][0], Renamed(places[0][1]).visit(after[0].value)).visit(node)
    if count != 1:
        raise ValueError(f"code like {old!r} stands there {count} times")
