"""Finds the user code behind import paths by parsing source files, without importing them."""

import ast
import importlib.util
import inspect
import os
import sys
import sysconfig
import textwrap
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from importlib.machinery import PathFinder
from pathlib import Path

# In a set of used names, this value means that every name of the module is used.
ALL = "*"
SCRIPT = "__main__"
LAMBDA = "<lambda>"
PACKAGE_FOLDERS = {"site-packages", "dist-packages"}
# Code that mentions one of these names may use any name in its module.
DYNAMIC = {ALL, "globals", "eval", "exec"}


def definition_path(definition: Callable[..., object]) -> str:
    """Returns the path of a class or function for `used_code`. A lambda's ends with its line."""
    name = definition.__qualname__
    if name == LAMBDA and (code := getattr(inspect.unwrap(definition), "__code__", None)):
        name += str(code.co_firstlineno)
    return f"{getattr(definition, '__module__', None)}.{name}"


def used_code(import_paths: Iterable[str]) -> dict[str, str]:
    """Returns the user's source code that the given classes and functions depend on, by module.

    Comments and formatting are removed.

    It follows names within a module and imports of other user modules, but not imports of rlzoo or
    installed packages. So adding a class next to a reward function does not change that function's
    code. In the running script only definitions count, because its other statements start the run.

    Args:
        import_paths: paths of the form MODULE.NAME. Strings that do not name a user module are
            ignored.
    """
    modules: dict[str, ModuleCode] = {}
    find = cache(find_top_module)
    pending = [*import_paths]
    script_names = [path.split(".")[1] for path in pending if path.startswith(f"{SCRIPT}.")]
    while pending:
        module, file, name = split_path(pending.pop(), find)
        if file is None and module != SCRIPT:
            continue
        if module not in modules:
            source = file.read_bytes() if file else script_source(script_names)
            modules[module] = ModuleCode(source, module == SCRIPT)
        package = module if file and file.stem == "__init__" else module.rpartition(".")[0]
        for statement in modules[module].use(name):
            pending += imported_paths(statement, package)
    return {module: code.text() for module, code in modules.items()}


class ModuleCode:
    """Finds the top-level statements of a module that given functions or classes depend on.

    A statement that may do more than define a name is always included, except in the running
    script.
    """

    def __init__(self, source: bytes, is_script: bool) -> None:
        self.source = source
        self.is_script = is_script
        self.lambdas: set[ast.Lambda] = set()
        self.statements = parse(source)
        self.used: set[int] = set()
        # Maps a name to the indices of the statements that define it. An entry is removed once its
        # statements are marked as used.
        self.unused: dict[str | None, list[int]] = {}
        for index, statement in enumerate(self.statements or ()):
            name = defined_name(statement)
            if is_script and name is None:
                name = getattr(statement, "name", "")
                for assigned in assigned_names(statement):
                    self.unused.setdefault(assigned, []).append(index)
            self.unused.setdefault(name, []).append(index)

    def use(self, name: str) -> Iterator[ast.stmt]:
        """Marks the statements that `name` depends on as used, and yields them."""
        pending = [None, name]
        if name.startswith(LAMBDA):
            for function in self.find_lambdas(name):
                self.lambdas.add(function)
                pending += mentioned_names(function) - {x.arg for x in function.args.args}
        while pending:
            needed = pending.pop()
            if needed in DYNAMIC:
                pending += [other for other in self.reachable_names() if other not in DYNAMIC]
            for index in self.unused.pop(needed, ()):
                statement = (self.statements or [])[index]
                self.used.add(index)
                pending += mentioned_names(statement)
                yield statement

    def find_lambdas(self, name: str) -> list[ast.Lambda]:
        """Returns the lambdas in the line that `name` ends with; see `definition_path`."""
        nodes = () if self.statements is None else ast.walk(ast.parse(self.source))
        return [x for x in nodes if isinstance(x, ast.Lambda) and name == f"{LAMBDA}{x.lineno}"]

    def reachable_names(self) -> list[str | None]:
        """Returns the names that `eval` may use. In a script, only functions and classes count."""
        if self.is_script:
            return [getattr(statement, "name", None) for statement in self.statements or ()]
        return [*self.unused]

    def text(self) -> str:
        if self.statements is None:
            return self.source.decode(errors="replace")
        statements = [self.statements[index] for index in sorted(self.used)]
        return "\n".join([*map(tree_text, statements), *sorted({*map(tree_text, self.lambdas)})])


def tree_text(tree: ast.AST) -> str:
    """Returns a text of a syntax tree that is the same in every version of Python.

    The quotes of `ast.unparse` vary, and so do the empty fields that `ast.dump` lists.
    """
    texts: dict[ast.AST, str] = {}

    def text(value: object) -> str:
        if isinstance(value, list):
            return f"[{','.join(map(text, value))}]"
        return texts[value] if isinstance(value, ast.AST) else ascii(value)

    # Children come before their parents. A long chain of `elif` is too deep for recursion.
    for node in reversed([*ast.walk(tree)]):
        match node:
            case ast.Constant(value):
                texts[node] = ascii(value)
            case ast.JoinedStr(parts):
                # Versions split the literal text of an f-string at different places.
                pieces = (x.value if isinstance(x, ast.Constant) else text(x) for x in parts)
                texts[node] = "f" + ascii("".join(map(str, pieces)))
            case _:
                fields = (f"{name}={text(x)}" for name, x in sorted(ast.iter_fields(node)) if x)
                texts[node] = f"{type(node).__name__}({','.join(fields)})"
    return texts[tree]


def mentioned_names(tree: ast.AST) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}


def assigned_names(statement: ast.stmt) -> list[str]:
    """Returns the names that `a, b = ...` or `a = b = ...` defines."""
    targets = statement.targets if isinstance(statement, ast.Assign) else []
    nodes = (node for target in targets for node in ast.walk(target))
    return [x.id for x in nodes if isinstance(x, ast.Name) and isinstance(x.ctx, ast.Store)]


@lru_cache(maxsize=64)
def parse(source: bytes) -> list[ast.stmt] | None:
    """Returns a module's statements, or None if it has a syntax error.

    The error is reported when the module is imported.
    """
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:
        return None
    return [part for statement in tree.body for part in split_statement(statement)]


def script_source(names: Iterable[str]) -> bytes:
    """Returns the source of the running script.

    A notebook has no source file, so the result is then the available definitions of `names`.
    """
    script = sys.modules[SCRIPT]
    with suppress(OSError, TypeError):
        return Path(inspect.getfile(script)).read_bytes()
    definitions = []
    for name in sorted({*names}):
        with suppress(OSError, TypeError, AttributeError):
            definitions.append(textwrap.dedent(inspect.getsource(getattr(script, name))))
    return "\n".join(definitions).encode()


def split_path(path: str, find: Callable[[str], Path | None]) -> tuple[str, Path | None, str]:
    """Splits an import path into module, file and name. The file is None unless it is user code."""
    top, *rest = path.split(".")
    location = find(top)
    if location is None:
        return top, None, rest[0] if rest else ALL
    module = top
    while rest and location.is_dir():
        inner = [location / f"{rest[0]}.py", location / rest[0]]
        if not any(map(Path.exists, inner)):
            break
        location = next(filter(Path.exists, inner))
        module += f".{rest.pop(0)}"
    file = location / "__init__.py" if location.is_dir() else location
    return module, file if file.is_file() else None, rest[0] if rest else ALL


def find_top_module(name: str) -> Path | None:
    """Locates a top-level module or package of the user's; returns None if it is not user code."""
    if name in ("rlzoo", SCRIPT) or not name.isidentifier():
        return None
    try:
        spec = PathFinder.find_spec(name, [os.getcwd()])
        # A folder without `__init__.py` has lower priority than a real package of the same name.
        if spec is None or not spec.has_location:
            spec = importlib.util.find_spec(name) or spec
    except ValueError:
        # `find_spec` raises ValueError for a module that was created in memory.
        return None
    if spec is None:
        return None
    location = Path(next(iter(spec.submodule_search_locations or ()), spec.origin or ""))
    is_standard = location.is_relative_to(sysconfig.get_path("stdlib"))
    is_installed = is_standard or not PACKAGE_FOLDERS.isdisjoint(location.parts)
    # A .dist-info folder next to the module means that `pip --target` installed it.
    is_installed = is_installed or any(location.parent.glob("*.dist-info"))
    is_python = location.is_absolute() and (location.is_dir() or location.suffix == ".py")
    return location if is_python and not is_installed else None


def split_statement(statement: ast.stmt) -> list[ast.stmt]:
    """Splits `import a, b` into one statement per name.

    Module docstrings and `if __name__ == "__main__"` blocks are dropped.
    """
    match statement:
        case ast.Import():
            return [ast.Import([alias]) for alias in statement.names]
        case ast.ImportFrom():
            return [ast.ImportFrom(statement.module, [x], statement.level) for x in statement.names]
        case ast.Expr(ast.Constant()):
            return []
        case ast.If(test, _, []) if ast.unparse(test) == "__name__ == '__main__'":
            return []
    return [statement]


def defined_name(statement: ast.stmt) -> str | None:
    """Returns the name that a statement defines, or None if the statement may have side effects.

    For example, a decorator may register the function that it decorates.
    """
    match statement:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return None if statement.decorator_list else statement.name
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            return name
        case ast.Import([alias]) | ast.ImportFrom(_, [alias]) if alias.name != ALL:
            return alias.asname or alias.name.partition(".")[0]
    return None


def imported_paths(statement: ast.stmt, package: str) -> Iterator[str]:
    """Yields the path of everything that a statement imports, including inside functions."""
    for node in ast.walk(statement):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package.rsplit(".", node.level - 1)[:1] if node.level else []
            module = ".".join(filter(None, [*parents, node.module]))
            yield from (f"{module}.{alias.name}" for alias in node.names)
