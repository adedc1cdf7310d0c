"""Corrects how math-verify compares two sets, such as lists of solutions.

It sorts both by the form of their items, and compares them in that order. Then `x(x+1), x^2-1`
differs from `x^2+x, (x-1)(x+1)`.
"""

from math_verify.grader import sort_key, sympy_deep_compare_set_and_tuple, sympy_expr_eq
from sympy import FiniteSet, Tuple, ordered


def have_equal_items(
    gold: FiniteSet | Tuple, pred: FiniteSet | Tuple, float_rounding: int, numeric_precision: int
) -> bool:
    """Compares two sets or tuples item by item; the arguments are those of math-verify.

    In two sets, each item needs an equal item of its own in the other, at any position.
    """
    precision = float_rounding, numeric_precision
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
