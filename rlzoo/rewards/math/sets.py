"""Corrects how math-verify compares two sets, such as lists of solutions.

It sorts both by the form of their items, and compares them in that order. Then `x(x+1), x^2-1`
differs from `x^2+x, (x-1)(x+1)`. It also sorts a tuple, so that `x=2, y=1` equals `(1, 2)`.
"""

from collections.abc import Sequence

from math_verify.grader import sort_key, sympy_deep_compare_set_and_tuple, sympy_expr_eq
from sympy import Basic, E, Eq, FiniteSet, I, Interval, Tuple, ordered


def have_equal_items(
    gold: FiniteSet | Tuple, pred: FiniteSet | Tuple, float_rounding: int, numeric_precision: int
) -> bool:
    """Compares two sets or tuples item by item; the arguments are those of math-verify.

    In two sets, each item needs an equal item of its own in the other, at any position.
    """
    precision = float_rounding, numeric_precision
    if _is_plain_tuple(pred) and _has_several_unknowns(gold):
        return any(have_equal_items(x, pred, *precision) for x in _possible_tuples(gold))
    if _is_plain_tuple(gold) and _has_several_unknowns(pred):
        return any(have_equal_items(gold, x, *precision) for x in _possible_tuples(pred))
    if isinstance(gold, Tuple) or isinstance(pred, Tuple):
        return bool(sympy_deep_compare_set_and_tuple(gold, pred, *precision))
    if len(gold) != len(pred):
        return False
    # Sorted items usually find their partner at the first try.
    unpaired = [*ordered(pred.args, keys=sort_key, default=False)]
    for item in ordered(gold.args, keys=sort_key, default=False):
        partner = next((x for x in unpaired if sympy_expr_eq(item, x, *precision)), None)
        if partner is None:
            return False
        unpaired.remove(partner)
    return True


def _is_plain_tuple(items: Basic) -> bool:
    return isinstance(items, Tuple) and not items.has(Eq)


def _possible_tuples(equations: FiniteSet) -> list[Tuple]:
    """Returns the values of the unknowns as they are written, and in alphabetical order."""
    orders = written_arguments(equations), sorted(equations.args, key=lambda x: _name(x.lhs))
    return [Tuple(*(equation.rhs for equation in order)) for order in orders]


def _has_several_unknowns(items: Basic) -> bool:
    """Returns whether a set is like `x=2, y=1`. The roots `x_1=2, x_2=1` have no order."""
    sides = [x.lhs for x in items.args if isinstance(x, Eq)]
    # The parser reads the unknowns i and e as constants.
    unknowns = [x for x in sides if x.is_Symbol or x in (I, E)]
    letters = {_name(unknown).partition("_")[0] for unknown in unknowns}
    return isinstance(items, FiniteSet) and len(letters) == len(items)


def _name(unknown: Basic) -> str:
    return str(unknown).lower()


def with_named_items(wanted: Basic, answer: Basic) -> tuple[Basic, Basic]:
    """Rewrites `(y, x) = (1, 2)` as `y=1, x=2`, if both answers have these unknowns."""
    lists = _as_equations(wanted), _as_equations(answer)
    if not all(isinstance(x, FiniteSet) and _has_several_unknowns(x) for x in lists):
        return wanted, answer
    wanted_names, names = ({_name(equation.lhs) for equation in x.args} for x in lists)
    return lists if wanted_names == names else (wanted, answer)


def _as_equations(value: Basic) -> Basic:
    """Splits an equation of two tuples into those of their items."""
    if not isinstance(value, Eq):
        return value
    names, values = map(_tuple_items, value.args)
    if not names or len(names) != len(values):
        return value
    return FiniteSet(*(Eq(*pair, evaluate=False) for pair in zip(names, values, strict=True)))


def _tuple_items(value: Basic) -> Sequence[Basic]:
    """Returns the items of a tuple, or () for another value. `(1, 2)` is parsed as an interval."""
    if isinstance(value, Interval) and value.left_open and value.right_open:
        return value.start, value.end
    return [*value] if isinstance(value, Tuple) else ()


def written_arguments(value: Basic) -> Sequence[Basic]:
    """Returns the arguments of a parsed value. Those of a set are in the order of the text."""
    is_set = isinstance(value, FiniteSet)
    return [*(getattr(value, "_unsorted_args", value.args) if is_set else value.args)]
