"""Records which statements of rlzoo's functions run on the simulated GPUs.

A tracer would also slow down interpreted Triton, so each statement gets a call in front of it. A
record names the file, the function and the statement's text: it outlives edits elsewhere.
"""

import ast
import builtins
import functools
import gc
import hashlib
import marshal
import os
import sys
from collections import Counter
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType

from tests.simulated_gpu.patches import ROOT

SOURCES = (f"{ROOT}/rlzoo/", f"{ROOT}/experiments/benchmarks/gpu/")
RECORD = "__record_statement__"
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def record_lines(folder: Path) -> None:
    """From here on, this process writes each statement to the folder when it first runs."""
    folder.mkdir(parents=True, exist_ok=True)
    get_code = SourceFileLoader.get_code

    @functools.cache
    def record(key: str) -> None:  # It writes at once, since servers end by a signal.
        with (folder / f"{os.getpid()}.txt").open("a") as file:
            file.write(f"{key}\n")

    def get_recording_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        if loader.path.startswith(SOURCES):
            return compile_recording(loader.path, folder)
        return get_code(loader, name)

    setattr(builtins, RECORD, record)
    SourceFileLoader.get_code = get_recording_code
    replace_imported_code(folder)


def read_records(folder: Path) -> set[str]:
    return {key for file in folder.glob("*.txt") for key in file.read_text().splitlines()}


def replace_imported_code(folder: Path) -> None:
    """A forked process has imported rlzoo before it gets its GPUs."""
    gc.unfreeze()  # `get_objects` leaves out frozen objects
    functions = [x for x in gc.get_objects() if type(x) is FunctionType]
    gc.freeze()
    for function in functions:
        old = function.__code__
        if old.co_filename.startswith(SOURCES) and old.co_name != "<lambda>":
            for new in nested_code(compile_recording(old.co_filename, folder)):
                if (new.co_qualname, new.co_firstlineno) == (old.co_qualname, old.co_firstlineno):
                    function.__code__ = new


def nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from nested_code(constant)


@functools.cache
def compile_recording(path: str, folder: Path) -> CodeType:
    """The code of a module with the calls. The folder caches it for other processes."""
    source = Path(path).read_text()
    cached = folder / hashlib.sha256(f"{sys.version}{path}{source}".encode()).hexdigest()
    if not cached.exists():
        tree = ast.parse(source)
        AddCalls(statement_keys(tree, source, os.path.relpath(path, ROOT))).visit(tree)
        code = compile(ast.fix_missing_locations(tree), path, "exec", dont_inherit=True)
        partial = cached.with_suffix(f".{os.getpid()}")
        partial.write_bytes(marshal.dumps(code))
        partial.replace(cached)
    return marshal.loads(cached.read_bytes())


class AddCalls(ast.NodeTransformer):
    def __init__(self, keys: dict[ast.stmt, str]) -> None:
        self.keys = keys

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        self.generic_visit(node)
        if node not in self.keys:
            return node
        call = ast.Call(ast.Name(RECORD, ast.Load()), [ast.Constant(self.keys[node])], [])
        return [ast.copy_location(ast.Expr(call), node), node]


def statement_keys(tree: ast.Module, source: str, path: str) -> dict[ast.stmt, str]:
    """`PATH::FUNCTION: FIRST LINE #OCCURRENCE` for each statement in a function."""
    lines = source.split("\n")
    counts: Counter[str] = Counter()
    keys = {}
    for function, statement in function_statements(tree):
        key = f"{path}::{function}: {lines[statement.lineno - 1].strip()}"
        counts[key] += 1
        keys[statement] = f"{key} #{counts[key]}"
    return keys


def function_statements(
    node: ast.AST, scope: tuple[str, ...] = (), is_in_function: bool = False
) -> Iterator[tuple[str, ast.stmt]]:
    if isinstance(node, (*FUNCTIONS, ast.ClassDef)):
        scope = (*scope, node.name)
        is_in_function = isinstance(node, FUNCTIONS)
    for child in ast.iter_child_nodes(node):
        is_docstring = isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant)
        if is_in_function and isinstance(child, ast.stmt) and not is_docstring:
            yield ".".join(scope), child
        yield from function_statements(child, scope, is_in_function)
