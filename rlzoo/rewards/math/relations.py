"""Corrects how math-verify compares equations and inequalities.

It calls two of them equal if sympy finds the same solutions, also if it finds none. Then `e^x+1=0`
equals `x^2+1=0`, and `f(1)=2` equals `f(1)=3`. It also calls them equal if their sides have the
same difference, so that `1+1=2` equals every true equation of numbers.
"""

from math_verify.grader import sympy_compare_relational, sympy_expr_eq, sympy_solve_and_compare
from sympy import Basic, Eq, Expr, FiniteSet, Float, Ne, S, simplify, solve
from sympy.core.relational import Relational


def are_equal_relations(
    gold: Basic, pred: Basic, float_rounding: int, numeric_precision: int
) -> bool:
    """Compares as math-verify does, but two relations between numbers also need equal sides.

    The values in `x = 1/3` and `x = 0.333333` are compared as they are without their name, and so
    are tuples, sets, intervals and matrices.
    """
    precision = float_rounding, numeric_precision
    has_same_name = type(gold) is type(pred) and isinstance(gold, Eq | Ne) and gold.lhs == pred.lhs
    if has_same_name and _are_values(gold.rhs, pred.rhs):
        return bool(sympy_expr_eq(gold.rhs, pred.rhs, *precision))
    if not _state_the_same(gold, pred, *precision):
        return False
    if not (_relates_numbers(gold) and _relates_numbers(pred)):
        return True
    return any(
        sympy_expr_eq(gold.lhs, left, *precision) and sympy_expr_eq(gold.rhs, right, *precision)
        for left, right in ((pred.lhs, pred.rhs), (pred.rhs, pred.lhs))
    )


def _state_the_same(gold: Basic, pred: Basic, *precision: int) -> bool:
    r"""Compares as math-verify does, and also swaps the sides of `\ne`."""
    if not (isinstance(gold, Ne) and isinstance(pred, Ne)):
        return bool(sympy_compare_relational(gold, pred, *precision))
    differences = pred.lhs - pred.rhs, pred.rhs - pred.lhs
    return any(sympy_expr_eq(gold.lhs - gold.rhs, x, *precision) for x in differences)


def _are_values(gold: Basic, pred: Basic) -> bool:
    """Returns whether two right sides can be compared without solving their equations."""
    # math-verify would take the interval (1, 2) for the set of its two ends.
    if isinstance(gold, FiniteSet) != isinstance(pred, FiniteSet):
        return False
    return all(x.is_number or x.is_Matrix or not isinstance(x, Expr) for x in (gold, pred))


def _relates_numbers(relation: Basic) -> bool:
    return isinstance(relation, Relational) and relation.lhs.is_number and relation.rhs.is_number


def _is_solved(relation: Relational) -> bool:
    """Returns whether a relation is like `y = 2x`, with a variable alone on its left side."""
    is_named = isinstance(relation, Eq) and relation.lhs.is_Symbol
    return bool(is_named and not relation.rhs.has(relation.lhs))


def are_equivalent(
    gold: Relational, pred: Relational, float_rounding: int, numeric_precision: int
) -> bool:
    """Compares two relations by their solutions; the arguments are those of math-verify.

    If nothing or everything solves them, one must be a multiple of the other.
    """
    # Solving can take seconds, and relations between different variables do not need it.
    if {x.name for x in gold.free_symbols} != {x.name for x in pred.free_symbols}:
        return False
    # Two formulas for the same variable have already been compared by their difference. With
    # decimals, that may be a rounding error, which solving removes.
    is_exact = not gold.has(Float) and not pred.has(Float)
    if is_exact and _is_solved(gold) and _is_solved(pred) and gold.lhs == pred.lhs:
        return False
    if not sympy_solve_and_compare(gold, pred, float_rounding, numeric_precision):
        return False
    solutions = solve(gold, gold.free_symbols)
    if solutions not in ([], S.true, S.false):
        return True
    if type(gold) is not type(pred) or _relates_numbers(gold):
        return False
    factor = simplify((gold.lhs - gold.rhs) / (pred.lhs - pred.rhs))
    is_allowed = factor.is_nonzero if isinstance(gold, Eq) else factor.is_positive
    return bool(factor.is_number and is_allowed)
