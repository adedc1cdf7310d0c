"""Checks the command line of a benchmark before its module imports PyTorch.

`check_arguments` reads the source of the module, and runs only the statements that build and call
its parser, with the imports and constants that they name. So `choices=CASES` needs no import, but
the parser must not call a function that needs a slow library.
"""

import ast
import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path


def check_arguments(file: Path, argv: Sequence[str]) -> None:
    """Exits as the benchmark in `file` would, if `argv` asks for help or is invalid."""
    module = ast.parse(file.read_text("utf-8"))
    docstring = module.body[0]
    parsing = parser_statements(module)
    program = ast.Module([docstring, *definitions(module, free_names(parsing)), *parsing], [])
    code = compile(ast.fix_missing_locations(program), file, "exec")
    exec(code, {"__file__": str(file), "argv": argv})


def parser_statements(module: ast.Module) -> list[ast.stmt]:
    """The statements of the function that parses `argv`, up to its call of `parse_args`."""
    for function in module.body:
        if isinstance(function, ast.FunctionDef):
            for i, statement in enumerate(function.body):
                if any(map(is_parse_args, ast.walk(statement))):
                    return function.body[: i + 1]
    raise ValueError("A benchmark must read its arguments with `parser.parse_args(argv)`.")


def is_parse_args(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == "parse_args"


def free_names(statements: Sequence[ast.stmt]) -> set[str]:
    """The names that some statements read and do not assign."""
    names = [x for statement in statements for x in ast.walk(statement) if isinstance(x, ast.Name)]
    return {x.id for x in names} - {x.id for x in names if isinstance(x.ctx, ast.Store)}


def definitions(module: ast.Module, names: set[str]) -> list[ast.stmt]:
    """The statements of a module that define some names, and those that they need in turn."""
    statements: list[ast.stmt] = []
    for statement in reversed(module.body):
        defined = defined_names(statement) & names
        if not defined:
            continue
        if source := source_of_constants(statement, defined):
            statements = [*definitions(source, defined), *statements]
        else:
            statements = [without_values(statement), *statements]
            names = names | free_names(statements[:1])
    return statements


def defined_names(statement: ast.stmt) -> set[str]:
    match statement:
        case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
            return {alias.asname or alias.name.partition(".")[0] for alias in aliases}
        case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
            return {node.id for node in ast.walk(target) if isinstance(node, ast.Name)}
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
            return {name}
    return set()


def source_of_constants(statement: ast.stmt, names: set[str]) -> ast.Module | None:
    """The module of `rlzoo_bench` from which a statement imports these constants, if it does."""
    if not isinstance(statement, ast.ImportFrom) or not all(map(str.isupper, names)):
        return None
    if not str(statement.module).startswith("rlzoo_bench."):
        return None
    return ast.parse(Path(file_of(str(statement.module))).read_text("utf-8"))


def without_values(statement: ast.stmt) -> ast.stmt:
    """Replaces the values of a dictionary with None, since a parser only needs the keys."""
    match statement:
        case (
            ast.Assign(targets=[target], value=ast.Dict(keys=keys))
            | ast.AnnAssign(target=target, value=ast.Dict(keys=keys))
        ) if None not in keys:
            return ast.Assign([target], ast.Dict(keys, [ast.Constant(None) for _ in keys]))
    return statement


def file_of(module: str) -> str:
    """Returns the file of a module or package of rlzoo without importing it."""
    package, *names = module.split(".")
    spec = find_spec(package)  # The package is rlzoo or rlzoo_bench.
    base = os.path.join(os.path.dirname(str(spec and spec.origin)), *names)
    files = (f"{base}.py", os.path.join(base, "__init__.py"))
    return next(filter(os.path.isfile, files))
