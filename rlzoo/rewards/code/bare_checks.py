"""Turns the checks that a test script writes without `assert` into assertions.

Outside of functions, classes and blocks that expect an exception:

- A comparison must be true, and so must an expression with `not`, `and` or `or`.
- A call must give a true value if the script uses the same function as a condition elsewhere. So
  must a call of the program's functions, if the script has no other check.
- Any other call may prepare a check, and fails only if it returns False. A method of a variable,
  as in `stack.pop()`, may return anything.
- Before a written `assert`, a call that may set up its state is not checked; see `preparations`.
"""

import ast
from collections import Counter
from collections.abc import Iterator, Set

DEFINITIONS = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
ACTIONS = ("print(", "exit(", "quit(", "sys.exit(")
# NumPy has its own False, whose class is `bool` or `bool_`.
IS_NOT_FALSE = "lambda x: x.__class__.__name__ not in ('bool', 'bool_') or x"


def with_assertions(script: ast.Module, program_names: Set[str]) -> ast.Module:
    """Replaces a script's bare checks in place. Line numbers stay the same."""
    nodes = [*ast.walk(script)]
    conditions = [node.test for node in nodes if isinstance(node, ast.Assert)]
    conditions += [x.value for x in nodes if isinstance(x, ast.Expr) and is_condition(x.value)]
    predicates = {name for condition in conditions for name in predicates_in(condition)}
    if not conditions and not any(map(may_check, nodes)):
        predicates = {*program_names}
    variables = {x.id for x in nodes if isinstance(x, ast.Name) and isinstance(x.ctx, ast.Store)}
    unchecked = preparations(nodes, predicates, variables)

    class Asserter(ast.NodeTransformer):
        def generic_visit(self, node: ast.AST) -> ast.AST:
            if isinstance(node, DEFINITIONS | ast.expr) or expects_exception(node):
                return node
            if not isinstance(node, ast.Expr):
                return super().generic_visit(node)
            condition = implied_condition(node.value, predicates, variables)
            if condition is None or node.value in unchecked:
                return node
            return ast.fix_missing_locations(ast.copy_location(ast.Assert(condition, None), node))

    Asserter().visit(script)
    return script


def preparations(nodes: list[ast.AST], predicates: Set[str], variables: Set[str]) -> set[ast.Call]:
    """Returns the calls that may return False while they set up the state for a later `assert`.

    These are methods of variables, functions that no condition reads, and calls that the script
    repeats, such as `toggle()`.
    """
    last_line = max((node.lineno for node in nodes if isinstance(node, ast.Assert)), default=0)
    calls = [node for node in nodes if isinstance(node, ast.Call) and node.lineno <= last_line]
    counts = Counter(map(ast.dump, calls))

    def prepares(call: ast.Call) -> bool:
        is_action = isinstance(call.func, ast.Name) and call.func.id not in predicates
        return is_action or is_method_call(call, variables) or counts[ast.dump(call)] > 1

    return {*filter(prepares, calls)}


def is_method_call(call: ast.Call, variables: Set[str]) -> bool:
    names = {node.id for node in ast.walk(call.func) if isinstance(node, ast.Name)}
    return isinstance(call.func, ast.Attribute) and bool(names & variables)


def expects_exception(node: ast.AST) -> bool:
    """Returns whether a block could take a failed assertion for the error that it expects."""
    if isinstance(node, ast.With):
        return any("raises" in ast.unparse(item).lower() for item in node.items)
    return isinstance(node, ast.Try) and bool(node.handlers)


def implied_condition(
    value: ast.expr, predicates: Set[str], variables: Set[str]
) -> ast.expr | None:
    """Returns what a bare expression asserts, or None if it is not a check."""
    if not isinstance(value, ast.Call):
        return value if is_condition(value) else None
    if ast.unparse(value.func) in predicates:
        return value
    if is_method_call(value, variables):
        return None
    return ast.Call(ast.parse(IS_NOT_FALSE, mode="eval").body, [value], [])


def is_condition(value: ast.expr) -> bool:
    if isinstance(value, ast.BoolOp):
        # `f(1) != 2 and exit(1)` stands for an `if`.
        if isinstance(value.op, ast.And) and ast.unparse(value.values[-1]).startswith(ACTIONS):
            return False
        return all(isinstance(part, ast.Call) or is_condition(part) for part in value.values)
    is_negation = isinstance(value, ast.UnaryOp) and isinstance(value.op, ast.Not)
    return is_negation or isinstance(value, ast.Compare)


def predicates_in(condition: ast.expr) -> Iterator[str]:
    """Yields the names of the functions whose results a condition reads as true or false."""
    match condition:
        case ast.Call(func=function):
            yield ast.unparse(function)
        case (
            ast.UnaryOp(op=ast.Not(), operand=part)
            | ast.Compare(left=part, comparators=[ast.Constant(value=bool())])
            | ast.Compare(left=ast.Constant(value=bool()), comparators=[part])
        ):
            yield from predicates_in(part)
        case ast.BoolOp(values=parts):
            for part in parts:
                yield from predicates_in(part)


def may_check(node: ast.AST) -> bool:
    """Returns whether code may test the program without `assert`, as `assert_equal` does."""
    if isinstance(node, ast.Call):
        return "assert" in ast.unparse(node.func)
    return isinstance(node, DEFINITIONS | ast.Raise | ast.Compare | ast.If | ast.With | ast.Try)
