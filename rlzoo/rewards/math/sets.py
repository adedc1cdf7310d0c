"""Corrects how math-verify compares two sets, such as lists of solutions.

It sorts both by the form of their items, and compares them in that order. Then `x(x+1), x^2-1`
differs from `x^2+x, (x-1)(x+1)`. It also sorts a tuple, so that `x=2, y=1` equals `(1, 2)`.
"""

from collections.abc import Sequence

from math_verify.grader import sort_key, sympy_deep_compare_set_and_tuple, sympy_expr_eq
from sympy import Basic, Eq, FiniteSet, Interval, Tuple, ordered


def have_equal_items(
    gold: FiniteSet | Tuple, pred: FiniteSet | Tuple, float_rounding: int, numeric_precision: int
) -> bool:
    """Compares two sets or tuples item by item; the arguments are those of math-verify.

    In two sets, each item needs an equal item of its own in the other, at any position.
    """
    precision = float_rounding, numeric_precision
    if isinstance(pred, Tuple) and _has_several_unknowns(gold) and not pred.has(Eq):
        # The tuple may have the unknowns as they are written, or in alphabetical order.
        orders = written_arguments(gold), sorted(gold.args, key=lambda x: x.lhs.name)
        return any(have_equal_items(Tuple(*order), pred, *precision) for order in orders)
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


def _has_several_unknowns(items: Basic) -> bool:
    """Returns whether a set is like `x=2, y=1`. The roots `x_1=2, x_2=1` have no order."""
    unknowns = [x.lhs for x in items.args if isinstance(x, Eq) and x.lhs.is_Symbol]
    letters = {unknown.name.partition("_")[0] for unknown in unknowns}
    return isinstance(items, FiniteSet) and len(letters) == len(items)


def with_named_items(wanted: Basic, answer: Basic) -> Basic:
    """Rewrites `(y, x) = (1, 2)` as `y=1, x=2`, if the reference answer has these unknowns."""
    if not (_has_several_unknowns(wanted) and isinstance(answer, Eq)):
        return answer
    names, values = map(_tuple_items, answer.args)
    if len(names) != len(values) or {*map(str, names)} != {str(x.lhs) for x in wanted.args}:
        return answer
    return FiniteSet(*(Eq(*pair, evaluate=False) for pair in zip(names, values, strict=True)))


def _tuple_items(value: Basic) -> Sequence[Basic]:
    """Returns the items of a tuple, or () for another value. `(1, 2)` is parsed as an interval."""
    if isinstance(value, Interval) and value.is_open:
        return value.start, value.end
    return [*value] if isinstance(value, Tuple) else ()


def written_arguments(value: Basic) -> Sequence[Basic]:
    """Returns the arguments of a parsed value. Those of a set are in the order of the text."""
    is_set = isinstance(value, FiniteSet)
    return [*(getattr(value, "_unsorted_args", value.args) if is_set else value.args)]
