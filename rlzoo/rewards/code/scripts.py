"""Runs a test script after a program, in the program's process (docs/code_rewards.md).

unittest runs test cases and plain functions. Scripts that use features of pytest run with pytest,
which is optional and slower. Its plugins and conftest.py are not loaded.

- `async def` tests are awaited with asyncio. Calls of `unittest.main` and `pytest.main` do nothing.
- Skipped tests and expected failures are left out. The program fails if it raises a skip itself,
  or passes a test that has unittest's `expectedFailure`.
- A test function that returns False fails, except an async one in an `IsolatedAsyncioTestCase`.
- Checks without `assert` count outside of functions; see `bare_checks.py`.
- A script cannot test the program if it has a test with `yield`, needs an unknown or async fixture,
  imports what is not installed, or runs no test. A program that fails before this is noticed is
  still wrong, and so is one that ends its process before the tests are over.
"""

import ast
import inspect
import re
import sys
import traceback
import unittest
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from types import ModuleType
from typing import Any

from rlzoo.rewards.code.bare_checks import DEFINITIONS, with_assertions
from rlzoo.rewards.code.results import PROGRAM_FILE, SCRIPT_FILE, Results, UnrunnableTest, has_frame
from rlzoo.rewards.code.with_pytest import run_with_pytest
from rlzoo.utils.signatures import call_signature

USES_PYTEST = re.compile(
    r"\bpytest(?:\.\w| import | as )|\b__test__\b"
    r"|\b(?:setup|teardown)_(?:module|function|class|method)\b"
)
EXIT = re.compile(r"\b(?:exit|quit|SystemExit)\b")
# A test script's calls of `unittest.main` and `pytest.main` are removed, because they would end the
# process.
RUNNERS = ("unittest", "pytest")
RESULTS = ast.Return | ast.Yield | ast.YieldFrom


def script_module(program: dict[str, Any]) -> ModuleType:
    """Creates the module in which a test script runs, with a copy of the program's globals.

    The script's definitions and imports replace nothing in the program. But
    `mock.patch("__main__.NAME")` patches a name of the program in both modules.
    """

    class Script(ModuleType):
        def __setattr__(self, name: str, value: Any) -> None:
            if name in program and vars(self).get(name) is program[name]:
                program[name] = value
            super().__setattr__(name, value)

    module = Script("__main__")
    vars(module).update(program, __name__="__main__", __file__=SCRIPT_FILE)
    return module


def run_script(script: str, program: dict[str, Any]) -> str | None:
    """Runs a script, then the tests that it defines.

    Args:
        program: the program's globals. The script starts with a copy of them. Tests that the
            program defines are not run.

    Returns:
        None if the program passes, or the reason why the script cannot test the program.

    Raises:
        BaseException: the program fails.
    """
    functions = {name for name, value in program.items() if is_defined_by_program(value)}
    try:
        tree = without_main(ast.parse(script))
        # A test may change the program's state, so it must not run a second time.
        finished = self_run_tests(tree)
        tree = with_assertions(tree, functions)
        code = compile(tree, SCRIPT_FILE, "exec", dont_inherit=True)
    except SyntaxError as error:
        return f"SyntaxError: {error}"
    sys.modules["__main__"] = module = script_module(program)
    names = vars(module)
    program_names = {**names}
    results = Results()
    try:
        exec(code, names)
    except BaseException as error:
        if not is_successful_exit(error, script):
            results.add_exception(error)
            return results.conclude()
        finished.clear()  # The script may have exited before it called them.
    members = {name: x for name, x in names.items() if x is not program_names.get(name)}
    called = called_functions(tree)
    members = {name: x for name, x in members.items() if not is_helper(name, x, called)}
    results.num_passed = len(finished)
    members = {name: x for name, x in members.items() if name not in finished}
    tests = prepare_tests(members)
    if not tests:
        results.num_passed = 1 if has_checks(tree) else 0
    elif USES_PYTEST.search(ast.unparse(tree)) or not all(map(is_plain, tests.values())):
        others = {name: x for name, x in members.items() if not isinstance(x, type)}
        run_with_pytest(others | tests, results)
    else:
        suite = unittest.TestSuite(case for test in tests.values() for case in cases_of(test))
        suite.run(CaseResults(results))
    return results.conclude()


def is_defined_by_program(value: object) -> bool:
    return inspect.isfunction(value) and inspect.getfile(value) == PROGRAM_FILE


def without_main(tree: ast.Module) -> ast.Module:
    """Removes the statements that call `unittest.main` or `pytest.main`, or use the result."""
    mains = {f"{runner}.main" for runner in RUNNERS}
    defined = {node.name for node in tree.body if isinstance(node, DEFINITIONS)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            mains |= {f"{x.asname}.main" for x in node.names if x.name in RUNNERS and x.asname}
        elif isinstance(node, ast.ImportFrom) and node.module in RUNNERS:
            mains |= {x.asname or "main" for x in node.names if x.name in ("main", "*")} - defined

    unset = set[str]()  # the variables whose assignment was removed

    class Remover(ast.NodeTransformer):
        def generic_visit(self, node: ast.AST) -> ast.AST:
            if isinstance(node, DEFINITIONS):
                unset.clear()
                super().generic_visit(node)
                unset.clear()
                return node
            if unset and unset & checked_variables(node):
                return ast.copy_location(ast.Pass(), node)
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                unset.discard(node.id)
            if not isinstance(node, ast.Expr | ast.Raise | ast.Assign):
                return super().generic_visit(node)
            called = {ast.unparse(x.func) for x in ast.walk(node) if isinstance(x, ast.Call)}
            if called & mains or unset & variables(node, ast.Load):
                unset.update(variables(node, ast.Store))
                return ast.copy_location(ast.Pass(), node)
            unset.difference_update(variables(node, ast.Store))
            return node

    Remover().visit(tree)
    return tree


def checked_variables(node: ast.AST) -> set[str]:
    """Returns the names in an `assert`, or in the condition of an `if` that contains none."""
    if isinstance(node, ast.If) and not any(isinstance(x, ast.Assert) for x in ast.walk(node)):
        return variables(node.test, ast.Load)
    return variables(node, ast.Load) if isinstance(node, ast.Assert) else set()


def variables(node: ast.AST, context: type[ast.expr_context]) -> set[str]:
    """Returns the names that code reads (`ast.Load`) or assigns (`ast.Store`)."""
    return {x.id for x in ast.walk(node) if isinstance(x, ast.Name) and isinstance(x.ctx, context)}


def is_successful_exit(error: BaseException, script: str) -> bool:
    """Returns whether the test script itself has exited with code 0.

    An exit that the program causes does not count, even if the program only binds `sys.exit` to the
    name of the tested function.
    """
    if not isinstance(error, SystemExit) or error.code or has_frame(error, PROGRAM_FILE):
        return False
    frames = traceback.walk_tb(error.__traceback__)
    numbers = [number for frame, number in frames if frame.f_code.co_filename == SCRIPT_FILE]
    return EXIT.search(script.split("\n")[numbers[-1] - 1]) is not None


def has_checks(tree: ast.Module) -> bool:
    """Returns whether a script's top-level code has an `assert`, a call or a `raise`."""
    statements = [node for node in tree.body if not isinstance(node, DEFINITIONS)]
    nodes = (node for statement in statements for node in ast.walk(statement))
    return any(isinstance(node, ast.Assert | ast.Call | ast.Raise) for node in nodes)


# The following functions find the tests that a script defines, and prepare them to run.


def prepare_tests(members: Mapping[str, Any]) -> dict[str, Any]:
    """Collects a script's test functions and classes, and wraps each test with `completed`."""
    tests: dict[str, Any] = {}
    for name, value in members.items():
        if is_test_function(name, value):
            tests[name] = completed(value)
        elif is_test_class(name, value):
            complete_methods(value)
            tests[name] = value
    return tests


def called_functions(tree: ast.Module) -> set[str]:
    functions = (node.func for node in ast.walk(tree) if isinstance(node, ast.Call))
    return {function.id for function in functions if isinstance(function, ast.Name)}


def self_run_tests(tree: ast.Module) -> set[str]:
    """Returns the test functions that a script is sure to call, and that fail only by raising."""
    tests = set[str]()
    called = set[str]()
    for node in tree.body:
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test"):
            called.discard(f"{node.name}()")
            tests.discard(node.name)
            has_result = any(isinstance(x, RESULTS) for x in ast.walk(node))
            if not (has_result or node.decorator_list):
                tests.add(node.name)
        elif isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            called.update(map(ast.unparse, node.body))
        elif isinstance(node, ast.Expr):
            called.add(ast.unparse(node))
    return {name for name in tests if f"{name}()" in called}


def is_helper(name: str, value: Any, called: set[str]) -> bool:
    """Returns whether a function `test...` gets its arguments from the script, not from pytest."""
    is_called = name in called and is_test_function(name, value)
    return is_called and needs_arguments(value) and not hasattr(value, "pytestmark")


def is_test_function(name: str, value: object) -> bool:
    return name.startswith("test") and (inspect.isfunction(value) or inspect.ismethod(value))


def is_test_class(name: str, value: object) -> bool:
    if not isinstance(value, type) or value.__module__.startswith("unittest"):
        return False
    is_candidate = name.startswith("Test") or issubclass(value, unittest.TestCase)
    return is_candidate and bool(method_names(value) or nested_classes(value))


def method_names(owner: type) -> list[str]:
    """Returns the names of the test methods of a class."""
    names = [name for name in dir(owner) if is_test_function(name, getattr(owner, name, None))]
    return names or [name for name in ["runTest"] if hasattr(owner, name)]


def nested_classes(owner: type) -> list[type]:
    return [value for name, value in vars(owner).items() if is_test_class(name, value)]


def complete_methods(owner: type) -> None:
    """Wraps the test methods of a class with `completed`, in place.

    The async tests of an `IsolatedAsyncioTestCase` are left unchanged, since unittest awaits them.
    """
    for name in method_names(owner):
        method = inspect.getattr_static(owner, name)
        if isinstance(method, staticmethod | classmethod):
            setattr(owner, name, type(method)(completed(method.__func__)))
        elif not is_awaited_by(owner, method):
            setattr(owner, name, completed(method))
    for nested in nested_classes(owner):
        complete_methods(nested)


def is_awaited_by(owner: type, method: object) -> bool:
    if not inspect.iscoroutinefunction(method):
        return False
    return issubclass(owner, unittest.IsolatedAsyncioTestCase)


def completed(test: Callable[..., object]) -> Callable[..., None]:
    """Wraps a test so that it passes only if its whole body ran and did not return False."""

    @wraps(test)
    def run(*arguments: Any, **keywords: Any) -> None:
        result = test(*arguments, **keywords)
        if inspect.iscoroutine(result):
            import asyncio

            result = asyncio.run(result)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise UnrunnableTest(f"{test.__name__} is a generator; use assert in place of yield")
        if is_false(result):
            raise AssertionError(f"{test.__name__} returned False")

    return run


def is_false(result: object) -> bool:
    """Returns whether a value is Python's False or NumPy's, whose class may be `bool_`."""
    return type(result).__name__ in ("bool", "bool_") and not result


# The following code decides whether unittest can run a test, and runs it with unittest.


def is_plain(test: Any) -> bool:
    """Returns whether a test function or class can run without pytest's fixtures or parameters."""
    if not isinstance(test, type):
        return not needs_arguments(test)
    if issubclass(test, unittest.TestCase):
        return True
    if needs_arguments(test) or nested_classes(test):
        return False
    instance = test()
    return not any(needs_arguments(getattr(instance, name)) for name in method_names(test))


def needs_arguments(function: Callable[..., object]) -> bool:
    """Returns whether a function needs more arguments than `mock.patch` passes to it."""
    patches = getattr(function, "patchings", ())
    mocks = [x for x in patches if x.new is sys.modules["unittest.mock"].DEFAULT]
    try:
        call_signature(function).bind(*mocks)
    except TypeError:
        return True
    return False


class FunctionCase(unittest.FunctionTestCase):
    # unittest looks up `setUpModule` in the module of the test case's class. The test script runs
    # as `__main__`.
    __module__ = "__main__"


def cases_of(test: Any) -> Iterator[unittest.TestCase]:
    """Yields the unittest cases of a test function or class that does not need pytest."""
    if not isinstance(test, type):
        yield FunctionCase(test)
    elif issubclass(test, unittest.TestCase):
        yield from map(test, method_names(test))
    else:
        yield from (FunctionCase(getattr(test(), name)) for name in method_names(test))


class CaseResults(unittest.TestResult):
    """Forwards unittest's results to a `Results` object, and stops at the first failure."""

    def __init__(self, results: Results) -> None:
        super().__init__()
        self.results = results

    def addSuccess(self, test: unittest.TestCase) -> None:
        self.results.num_passed += 1

    def addError(self, test: unittest.TestCase, err: Any) -> None:
        self.results.add_exception(err[1])
        if self.results.failures:
            self.stop()

    def addFailure(self, test: unittest.TestCase, err: Any) -> None:
        self.addError(test, err)

    def addSubTest(self, test: unittest.TestCase, subtest: unittest.TestCase, err: Any) -> None:
        if err is not None:
            self.addError(test, err)

    def addSkip(self, test: unittest.TestCase, reason: str) -> None:
        # There is no exception if a decorator skipped the test.
        error = sys.exception() or unittest.SkipTest(reason)
        self.results.add_exception(error)

    def addUnexpectedSuccess(self, test: unittest.TestCase) -> None:
        self.results.failures.append(AssertionError(f"unexpected success of {test}"))
