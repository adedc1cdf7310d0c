"""Extracts programs from responses, and reads tests from data sets (docs/code_rewards.md)."""

import ast
import base64
import builtins
import json
import keyword
import pickletools
import re
import symtable
import textwrap
import zlib
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import permutations
from types import MappingProxyType
from typing import Any

from rlzoo.rewards.code.runner import MODULES, PASSED, canonical
from rlzoo.rewards.code.sandbox import Test
from rlzoo.rewards.code.scripts import called_functions
from rlzoo.rewards.math.extraction import without_thoughts

PYTHON = re.compile(r"\W*(?:python|py)[\d.]*(?:[^\w-].*)?", re.IGNORECASE)
# Matches a definition, an assignment or an import at the start of a line.
DEFINITION = re.compile(
    r"^(?:async +)?(?:def|class) +(\w+)|^(\w+(?:, *\w+)*) *(?::[^=\n]+)?=(?!=)"
    r"|^(?:from +\S+ +)?import +(.+)",
    re.MULTILINE,
)
FUNCTION = re.compile(r"^(?:async +)?(?:def|class) +(\w+)|^(\w+) *= *lambda\b", re.MULTILINE)
STATEMENT = re.compile(
    r"^(?:(?:if|for|while|with|try)\b|print|[\w.]+\(|\w[\w, ]*=.*\()", re.MULTILINE
)
FUTURE = re.compile(r"^from __future__ import [\w, ]+(?:#.*)?\r?\n", re.MULTILINE)
FENCE = re.compile("```+")
MARK = re.compile("\"{3}|'{3}|```+")
# Matches a string, which may be cut off at the end of its line.
STRING = re.compile(r"""(?s:("{3}|'{3}).*?\1)|"[^"\n]*"?|'[^'\n]*'?""")
# Matches a name that test code defines or assigns itself, at any indentation.
OWN_NAME = re.compile(r"\b(?:def|class|for) +(\w+)|^[ \t]*(\w+) *=(?!=)", re.MULTILINE)
INPUT = {"input", "stdin", "open", "fileinput"}
OUTPUT = {"print", "stdout", "write"}
# Matches the names of functions that raise if a check fails, such as np.testing.assert_equal.
ASSERTING = re.compile(r"(?:.*\.)?assert\w*|pytest\.(?:raises|warns)")


def last_program(text: str, called: Set[str] = frozenset()) -> str | None:
    """Returns the last program in a response's code blocks, or None if there is none.

    A block that is still open at the end of the response counts too. Blocks without a language
    count if none is marked as Python. Blocks after the program, such as its output or a usage
    example, are left out. Earlier blocks are included if they define names that the program uses.

    Args:
        called: the names that the tests call. It is empty if the tests read what the program
            prints.
    """
    blocks = code_blocks(without_thoughts(text))
    if len(blocks) < 2:
        return blocks[0] if blocks else None
    # An explanation may quote the first line of a function, without its body.
    blocks = [block for block in blocks if not is_header(block)] or blocks
    # Prefer the names of functions, since a usage example may have the same variables as the tests.
    called = called & {*map("".join, FUNCTION.findall("\n".join(blocks)))} or called
    used = [names_in(block) for block in blocks]
    defined = [
        {*re.findall(r"\w+", " ".join(map(" ".join, DEFINITION.findall(block))))}
        for block in blocks
    ]

    def rank(i: int) -> tuple[int, int]:
        """Returns the sort key of code block `i`; the program ends with the top-ranked block."""
        if called:
            tested = defined[i] & {*called, "Solution"}
            # A block that merely imports the tested function ranks lower than one that defines it,
            # because it may be a usage example.
            if tested & names_without_imports(blocks[i]):
                return 2, i
            return (1 if tested else 0), i
        is_whole = used[i] & INPUT and used[i] & OUTPUT and STATEMENT.search(blocks[i])
        return 2 if is_whole else bool(used[i] & OUTPUT.union(*defined[:i])), i

    last = max(range(len(blocks)), key=rank)
    program = blocks[last]
    needed = global_names(program) | called
    known = defined[last]
    if rank(last)[0] == 2:
        # A whole program needs no earlier draft for the variables that it sets itself.
        known = known | assigned_names(program)
    for i in reversed(range(last)):
        if (defined[i] - known) & needed:
            program = futures_first(f"{blocks[i]}\n{program}")
            needed = needed | global_names(blocks[i])
            known = known | defined[i]
    return program


def futures_first(program: str) -> str:
    """Moves the imports from `__future__` to the top, where Python requires them."""
    return "".join(FUTURE.findall(program)) + FUTURE.sub("", program)


def is_header(block: str) -> bool:
    """Returns whether every line of a code block only opens a body, as `def f(x):` does."""
    return all(line.rstrip().endswith(":") for line in block.strip().splitlines())


def symbol_table(block: str) -> symtable.SymbolTable | None:
    """Returns the symbol table of a code block, or None if it is not valid Python."""
    # Python would print a warning for each invalid escape sequence in a string.
    code = re.sub(r"\\[ -~]", "_", block)
    try:
        return symtable.symtable(code, "response", "exec")
    except SyntaxError, ValueError, MemoryError, RecursionError:
        return None


def assigned_names(block: str) -> set[str]:
    """Returns the global names that a code block sets, except those it updates as with `+=`."""
    table = symbol_table(block)
    symbols = table.get_symbols() if table else []
    updated = re.findall(r"\b(\w+) *[-+*/%|&^]{1,2}=", block)
    return {x.get_name() for x in symbols if x.is_assigned()} - {*updated}


def global_names(block: str) -> set[str]:
    """Returns the global names in a code block, or all its names if it is not valid Python."""
    table = symbol_table(block)
    if table is None:
        return names_in(block)
    scopes = [table]
    names = set[str]()
    while scopes:
        scope = scopes.pop()
        # In the body of a class, `size = size` reads the global name.
        is_function = isinstance(scope, symtable.Function)
        names |= {x.get_name() for x in scope.get_symbols() if x.is_global() or not is_function}
        scopes += scope.get_children()
    return names


def names_without_imports(block: str) -> set[str]:
    """Returns the names of the functions, classes and variables that a code block defines."""
    return {definition or variable for definition, variable, _ in DEFINITION.findall(block)}


def code_blocks(text: str) -> list[str]:
    """Returns the code blocks marked as Python or, if there are none, the unmarked ones."""
    # The key says whether a block is marked as Python.
    blocks: dict[bool, list[str]] = {True: [], False: []}
    after = 0
    while fence := FENCE.search(text, after):
        end, after = closing_fence(text, fence.end())
        # If a sentence only mentions a fence, the next one opens a block.
        if text[end - 1] == "\n" and text.startswith("python\n", after):
            after = end
        # Inline code has no second line, so `code` is empty for it and it is skipped.
        language, _, code = text[fence.end() : end].partition("\n")
        language = language.strip()
        code = textwrap.dedent(code).rstrip()
        is_python = PYTHON.fullmatch(language) is not None
        if code and (is_python or not language) and not code.startswith(">>>"):
            blocks[is_python].append(code)
    return blocks[True] or blocks[False]


def closing_fence(text: str, begin: int) -> tuple[int, int]:
    """Returns the start and end of the fence that closes a code block.

    A fence inside a string of the program, such as a docstring, does not count unless that string
    is never closed. A string counts as never closed if one of its lines starts with a fence and a
    language.
    """
    quotes = ""
    first = None
    for mark in MARK.finditer(text, begin):
        if mark[0][0] != "`":
            quotes = "" if mark[0] == quotes else quotes or mark[0]
            first = first if quotes else None
            continue
        line = text[max(begin, mark.start() - 99) : mark.start()].rpartition("\n")[2]
        rest = text[mark.end() : mark.end() + 99].partition("\n")[0]
        if not quotes and not any(line.count(quote) % 2 and quote in rest for quote in "\"'"):
            return mark.span()
        first = first or mark.span()
        # A fence with a language at the start of a line opens the next code block.
        if not line and rest[:1].isalpha():
            break
    return first or (len(text), len(text))


def names_in(code: str) -> set[str]:
    """Returns the identifiers in a program, ignoring its comments."""
    return {*re.findall(r"[^\W\d]\w*", re.sub("#.*", "", code))}


# Reading tests from data sets


def called_names(tests: Sequence[Test]) -> set[str]:
    """Returns the names that the tests use and do not define, such as the functions they call.

    Only the first 200 characters of an expression are read, since its arguments may be huge.
    Python's builtins and keywords are left out. The set is empty if the tests read what the program
    prints.
    """
    names = set[str]()
    for test in tests:
        code = STRING.sub("", (test.call or "")[: None if test.is_script else 200])
        own = {*map("".join, OWN_NAME.findall(code))}
        names |= names_in(re.sub(r"\b(?:unittest|pytest)\.main\b", "", code)) - own
    return names - {*dir(builtins), *keyword.kwlist, "Solution"}


def setup_code(row: Mapping[str, Any]) -> str:
    """Returns the setup code of an MBPP row, which runs between the program and its tests."""
    return "\n".join(as_text(row.get(name) or "") for name in ("test_imports", "test_setup_code"))


def read_tests(value: Any, row: Mapping[str, Any] = MappingProxyType({})) -> Iterator[Test]:
    """Parses the tests column of one data row, and yields the tests.

    The cell holds `{"inputs": [...], "outputs": [...]}` with an optional `fn_name`, a list of
    `{"input": ..., "output": ...}`, a list of assert lines, or Python code. It may also hold the
    JSON text of one of these.

    Args:
        row: the whole row, which may name the function to call: in `metadata.func_name`
            (LiveCodeBench), or in `entry_point` for code that defines `check` (HumanEval).
    """
    if isinstance(value, str):
        value = parse(value)
    if value is None or (isinstance(value, Mapping) and not value):
        return
    if isinstance(value, Mapping):
        value = value.get("test_cases") or value.get("functional") or value
    if isinstance(value, str):
        yield from read_code(with_entry_point(unindented(value), row.get("entry_point")))
        return
    if isinstance(value, Mapping) and isinstance(value.get("input"), str):
        value = [value]
    if isinstance(value, Mapping):
        inputs, outputs = (read_list(value, name) for name in ("input", "output"))
        function = value.get("fn_name")
        value = [
            {"input": given, "output": output, "fn_name": function}
            for given, output in zip(inputs, outputs, strict=True)
        ]
    imports: dict[str, str] = {}
    for item in value:
        if isinstance(item, Mapping):
            yield read_case(item, row)
            continue
        item = unindented(item)
        if is_import(module := ast.parse(item)):
            imports |= dict.fromkeys(imported_names(module), item)
        else:
            needed = [line for name, line in imports.items() if name in names_in(item)]
            yield from read_code(with_imports(item, needed))


def unindented(code: str) -> str:
    # `dedent` also empties the blank lines in strings, so other code stays as it is.
    return textwrap.dedent(code) if re.match(r"\s*[ \t]\S", code) else code


def with_imports(test: str, imports: Sequence[str]) -> str:
    """Puts imports before a test. This makes it a script, so its bare calls get an `assert`."""
    if imports and has_only_predicates(module := ast.parse(test)):
        test = "\n".join(f"assert {ast.unparse(statement)}" for statement in module.body)
    return "\n".join([*imports, test])


def read_list(tests: Mapping[str, Any], name: str) -> Any:
    """Returns the list under the key `name` or its plural. The list may be empty."""
    plural = f"{name}s"
    return tests.get(name) or tests[name if name in tests and plural not in tests else plural]


def is_import(module: ast.Module) -> bool:
    return all(isinstance(statement, ast.Import | ast.ImportFrom) for statement in module.body)


def imported_names(module: ast.Module) -> Iterator[str]:
    """Yields the names that imports add to those of the program and to `MODULES`."""
    for statement in module.body:
        source = getattr(statement, "module", None)
        for alias in getattr(statement, "names", ()):
            if alias.asname or (source != "solution" if source else alias.name not in MODULES):
                yield alias.asname or alias.name.partition(".")[0]


def with_entry_point(code: str, entry_point: str | None) -> str:
    """Makes a script require the tested function, and call `check` on it unless it does so."""
    if not entry_point:
        return code
    module = ast.parse(code)
    if has_only_predicates(module) or all(isinstance(x, ast.Assert) for x in module.body):
        return code
    running = [x for x in module.body if not isinstance(x, ast.FunctionDef) or x.name[:4] == "test"]
    defines_check = re.search(r"^(?:async )?def check\(", code, re.MULTILINE)
    if not defines_check or "check" in called_functions(ast.Module(running, [])):
        return f"{code}\n{entry_point}"
    if "async def check(" in code:
        return f"{code}\nimport asyncio\nasyncio.run(check({entry_point}))"
    return f"{code}\ncheck({entry_point})"


def parse(text: str) -> Any:
    """Parses JSON or a Python literal. Any other text is returned unchanged, as Python code."""
    # LiveCodeBench's private tests are JSON in a compressed pickle. The JSON is extracted without
    # executing the pickle.
    if text[:2] == "eJ":
        pickled = zlib.decompress(base64.b64decode(text))
        text = next(value for _, value, _ in pickletools.genops(pickled) if isinstance(value, str))
    for load in (partial(json.loads, object_hook=with_integer_keys), ast.literal_eval):
        with suppress(ValueError, SyntaxError):
            return load(text)
    return text


def with_integer_keys(mapping: dict[str, Any]) -> dict[Any, Any]:
    """Converts the keys of a JSON object to integers if all of them are integers.

    JSON stores such keys as text, and the graders of APPS and TACO read them as integers.
    """
    if all(re.fullmatch("0|-?[1-9][0-9]*", key) for key in mapping):
        return {int(key): value for key, value in mapping.items()}
    return mapping


def read_case(case: Mapping[str, Any], row: Mapping[str, Any]) -> Test:
    """Builds a test from an input and its expected output.

    The test calls a function if the data names one. Otherwise it sends the input to the program's
    stdin.
    """
    given = case["input"]
    output = case["output"]
    function = case.get("fn_name")
    kind = case.get("testtype") or case.get("type") or "stdin"
    if kind == "functional":
        metadata = case.get("metadata") or row.get("metadata") or {}
        function = (json.loads(metadata) if isinstance(metadata, str) else metadata)["func_name"]
    elif kind not in ("stdin", "stdin_stdout", "function_call"):
        raise ValueError(f"tests of type {kind!r} are not supported")
    if not function:
        return Test(as_text(given), None, as_text(output))
    # If the test's input is a string, each line is one JSON-encoded function argument.
    if is_text := isinstance(given, str):
        given = map(json.loads, filter(None, given.strip().split("\n")))
        output = json.loads(output)
    is_method = f"(hasattr(Solution, {function!r}) or {function!r} not in globals())"
    target = f"(Solution().{function} if 'Solution' in globals() and {is_method} else {function})"
    arguments = f"**{given!r}" if isinstance(given, Mapping) else f"*{list(given)!r}"
    call = f"{target}({arguments})"
    return Test("", call, canonical(output, True), from_json=True, may_be_listed=not is_text)


def as_text(value: Any) -> str:
    return "\n".join(map(str, value)) if isinstance(value, list | tuple) else str(value)


def read_code(code: str) -> Iterator[Test]:
    """Yields the tests in Python code: one for each assert, or one for a whole script.

    Code with other statements is a script, which `run_script` runs together with the tests that it
    defines.

    For a single `assert call == literal`, the expected value stays outside the program's process.
    Otherwise the program could pass by returning an object that equals everything.
    """
    module = ast.parse(code)
    if has_only_uncalled_check(module):
        raise ValueError(
            "the code defines `check` and never calls it; add the call, or a column entry_point"
            " with the name of the function to check"
        )
    if is_import(module):
        return
    if has_only_predicates(module):
        yield from (Test("", ast.unparse(statement), canonical(True)) for statement in module.body)
        return
    statements = [*map(as_assertion, module.body)]
    asserted = [statement.test for statement in statements if isinstance(statement, ast.Assert)]
    if len(asserted) < len(statements):
        yield Test("", code, PASSED, is_script=True)
        return
    for test in asserted:
        call = f"bool({ast.unparse(test)})"
        expected = True
        if isinstance(test, ast.Compare) and len(test.ops) == 1 and isinstance(test.ops[0], ast.Eq):
            # If neither side is a literal, the whole comparison runs in the program's process.
            for result, literal in permutations([test.left, *test.comparators]):
                with suppress(ValueError):
                    expected = ast.literal_eval(literal)
                    call = ast.unparse(result)
                    break
        yield Test("", call, canonical(expected))


def as_assertion(statement: ast.stmt) -> ast.stmt:
    """Turns a bare comparison `a == b`, which would check nothing, into `assert a == b`."""
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Compare):
        return ast.Assert(statement.value, None)
    return statement


def has_only_predicates(module: ast.Module) -> bool:
    return all(is_predicate(as_assertion(statement)) for statement in module.body)


def is_predicate(statement: ast.stmt) -> bool:
    """Returns whether a statement is a bare expression that must be true, like `is_even(2)`.

    A value of None does not pass such a test, because a function with an empty body returns None.
    """
    if not isinstance(statement, ast.Expr):
        return False
    value = statement.value
    return not (isinstance(value, ast.Call) and ASSERTING.fullmatch(ast.unparse(value.func)))


def has_only_uncalled_check(module: ast.Module) -> bool:
    """Returns whether test code only defines a HumanEval-style `check`, and never calls it."""
    functions = {node.name for node in module.body if isinstance(node, ast.FunctionDef)}
    if "check" not in functions or any(name.startswith("test") for name in functions):
        return False
    for node in module.body:
        is_test_class = isinstance(node, ast.ClassDef) and (node.bases or node.name[:4] == "Test")
        if is_test_class or isinstance(node, ast.Assert):
            return False
    return not any(isinstance(node, ast.Name) and node.id == "check" for node in ast.walk(module))
