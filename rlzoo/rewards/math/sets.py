"""Corrects how math-verify compares two sets, such as lists of solutions.

It sorts both by the form of their items, and compares them in that order. Then `x(x+1), x^2-1`
differs from `x^2+x, (x-1)(x+1)`. It also sorts a tuple, so that `x=2, y=1` equals `(1, 2)`.
"""

from collections.abc import Sequence
from string import ascii_lowercase

from latex2sympy2_extended.sets import FiniteSet as WrittenSet
from math_verify.grader import sort_key, sympy_deep_compare_set_and_tuple, sympy_expr_eq
from sympy import Basic, E, Eq, FiniteSet, I, Interval, Symbol, Tuple, ordered


def have_equal_items(
    wanted: FiniteSet | Tuple,
    answer: FiniteSet | Tuple,
    float_rounding: int,
    numeric_precision: int,
) -> bool:
    """Compares two sets or tuples item by item; the arguments are those of math-verify.

    In two sets, each item needs an equal item of its own in the other, at any position.
    """
    precision = float_rounding, numeric_precision
    if _is_plain_tuple(answer) and _has_several_unknowns(wanted):
        return any(have_equal_items(x, answer, *precision) for x in _possible_tuples(wanted))
    if _is_plain_tuple(wanted) and _has_several_unknowns(answer):
        # A response may write y before x, but must not match two references by writing k and b.
        written, alphabetical = _possible_tuples(answer)
        tuples = [written, alphabetical] if _has_consecutive_letters(answer) else [written]
        return any(have_equal_items(wanted, x, *precision) for x in tuples)
    if isinstance(wanted, Tuple) or isinstance(answer, Tuple):
        return bool(sympy_deep_compare_set_and_tuple(wanted, answer, *precision))
    if len(wanted) != len(answer):
        return False
    # Sorted items usually find their partner at the first try.
    unpaired = [*ordered(answer.args, keys=sort_key, default=False)]
    for item in ordered(wanted.args, keys=sort_key, default=False):
        partner = next((x for x in unpaired if sympy_expr_eq(item, x, *precision)), None)
        if partner is None:
            return False
        unpaired.remove(partner)
    return True


def _is_plain_tuple(value: Basic) -> bool:
    return bool(_tuple_items(value)) and not value.has(Eq)


def _possible_tuples(equations: FiniteSet) -> list[Tuple]:
    """Returns the values of the unknowns as they are written, and in alphabetical order."""
    orders = written_arguments(equations), sorted(equations.args, key=_letter)
    return [Tuple(*(equation.rhs for equation in order)) for order in orders]


def _has_consecutive_letters(equations: FiniteSet) -> bool:
    return "".join(sorted(map(_letter, equations.args))) in ascii_lowercase


def _has_several_unknowns(items: Basic) -> bool:
    """Returns whether a set is like `x=2, y=1`. The roots `x_1=2, x_2=1` have no order."""
    if not (isinstance(items, FiniteSet) and all(map(_names_unknown, items.args))):
        return False
    return len({*map(_letter, items.args)}) == len(items)


def _names_unknown(item: Basic) -> bool:
    # The parser reads the unknowns i and e as constants.
    return isinstance(item, Eq) and (item.lhs.is_Symbol or item.lhs in (I, E))


def _letter(equation: Eq) -> str:
    """Returns the name of an equation's unknown, without an index."""
    return str(equation.lhs).lower().partition("_")[0]


def as_solutions(wanted: Basic, answer: Basic) -> tuple[Basic, Basic]:
    """Brings the solutions of a system into one form, if both answers are such solutions.

    One solution becomes a set such as `{x=1, y=2}`, and several become a set of such sets.
    """
    wanted_solutions = _solutions(wanted)
    solutions = _solutions(answer)
    # If both answers have indices, these may name things, as in v_A and v_B.
    have_indices = _has_index(wanted) and _has_index(answer)
    if len(wanted_solutions) > 1 and len(solutions) > 1 and not have_indices:
        return WrittenSet(*wanted_solutions), WrittenSet(*solutions)
    lists = _as_equations(wanted), _as_equations(answer)
    if not all(map(_has_several_unknowns, lists)):
        return wanted, answer
    wanted_names, names = ({str(equation.lhs) for equation in x.args} for x in lists)
    return lists if wanted_names == names else (wanted, answer)


def _has_index(value: Basic) -> bool:
    return any("_" in symbol.name for symbol in value.atoms(Symbol))


def _solutions(value: Basic) -> Sequence[Basic]:
    """Splits a list of solutions into tuples or sets of equations. Any other answer gives ()."""
    if isinstance(value, Eq) and isinstance(value.rhs, FiniteSet):
        named = [_as_equations(Eq(value.lhs, x, evaluate=False)) for x in value.rhs.args]
        return named if all(map(_has_several_unknowns, named)) else ()
    if not isinstance(value, FiniteSet):
        return ()
    items = written_arguments(value)
    if all(map(_is_plain_tuple, items)):
        return items
    # The parser makes a tuple of the equations between two semicolons.
    equations = [x for item in items for x in _tuple_items(item) or [item]]
    return _grouped(equations) if all(map(_names_unknown, equations)) else ()


def _grouped(equations: Sequence[Eq]) -> Sequence[Basic]:
    """Splits `x_1=1, y_1=2, x_2=3, y_2=4` into `{x=1, y=2}` and `{x=3, y=4}`.

    The result is () unless the same several letters come up again and again. It is also () for
    lines such as `y=x, x=1`, where an unknown is on a right side.
    """
    unknowns = [x.lhs for x in equations if x.lhs.is_Symbol]
    if any(x.rhs.has(*unknowns) for x in equations):
        return ()
    size = len({*map(_letter, equations)})
    renamed = [Eq(Symbol(_letter(x), real=True), x.rhs, evaluate=False) for x in equations]
    groups = [renamed[start : start + size] for start in range(0, len(renamed), size)]
    if size == 1 or any(len({*map(_letter, group)}) < size for group in groups):
        return ()
    return [WrittenSet(*group) for group in groups]


def _as_equations(value: Basic) -> Basic:
    """Rewrites `(y, x) = (1, 2)` as `y=1, x=2`, and returns any other answer as it is."""
    if not isinstance(value, Eq):
        return value
    names, values = map(_tuple_items, value.args)
    if not names or len(names) != len(values):
        return value
    return WrittenSet(*(Eq(*pair, evaluate=False) for pair in zip(names, values, strict=True)))


def _tuple_items(value: Basic) -> Sequence[Basic]:
    """Returns the items of a tuple, or () for another value. `(1, 2)` is parsed as an interval."""
    if isinstance(value, Interval) and value.left_open and value.right_open:
        return value.start, value.end
    return [*value] if isinstance(value, Tuple) else ()


def written_arguments(value: Basic) -> Sequence[Basic]:
    """Returns the arguments of a parsed value. Those of a set are in the order of the text."""
    return [*(value._unsorted_args if isinstance(value, WrittenSet) else value.args)]
