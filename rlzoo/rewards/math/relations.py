"""Corrects how math-verify compares equations and inequalities.

It calls two of them equal if sympy finds the same solutions, also if it finds none. Then `e^x+1=0`
equals `x^2+1=0`, and `f(1)=2` equals `f(1)=3`. It also calls them equal if their sides have the
same difference, so that `1+1=2` equals every true equation of numbers.
"""

from math_verify.grader import sympy_compare_relational, sympy_expr_eq, sympy_solve_and_compare
from sympy import Basic, Eq, Expr, FiniteSet, Float, Ne, S, simplify, solve
from sympy.core.relational import Relational


def are_equal_relations(
    wanted: Basic, answer: Basic, float_rounding: int, numeric_precision: int
) -> bool:
    """Compares as math-verify does, but two relations between numbers also need equal sides.

    The values in `x = 1/3` and `x = 0.333333` are compared as they are without their name, and so
    are tuples, sets, intervals and matrices.
    """
    precision = float_rounding, numeric_precision
    has_same_sign = isinstance(wanted, Eq | Ne) and type(wanted) is type(answer)
    has_same_name = has_same_sign and wanted.lhs == answer.lhs
    if has_same_name and _are_values(wanted.rhs, answer.rhs):
        return bool(sympy_expr_eq(wanted.rhs, answer.rhs, *precision))
    if not _state_the_same(wanted, answer, *precision):
        return False
    if not (_relates_numbers(wanted) and _relates_numbers(answer)):
        return True
    return any(
        sympy_expr_eq(wanted.lhs, left, *precision) and sympy_expr_eq(wanted.rhs, right, *precision)
        for left, right in ((answer.lhs, answer.rhs), (answer.rhs, answer.lhs))
    )


def _state_the_same(wanted: Basic, answer: Basic, *precision: int) -> bool:
    r"""Compares as math-verify does, and also swaps the sides of `\ne`."""
    if not (isinstance(wanted, Ne) and isinstance(answer, Ne)):
        return bool(sympy_compare_relational(wanted, answer, *precision))
    differences = answer.lhs - answer.rhs, answer.rhs - answer.lhs
    return any(sympy_expr_eq(wanted.lhs - wanted.rhs, x, *precision) for x in differences)


def _are_values(wanted: Basic, answer: Basic) -> bool:
    """Returns whether two right sides can be compared without solving their equations."""
    # math-verify would take the interval (1, 2) for the set of its two ends.
    if isinstance(wanted, FiniteSet) != isinstance(answer, FiniteSet):
        return False
    return all(x.is_number or x.is_Matrix or not isinstance(x, Expr) for x in (wanted, answer))


def _relates_numbers(relation: Basic) -> bool:
    return isinstance(relation, Relational) and relation.lhs.is_number and relation.rhs.is_number


def _is_solved(relation: Relational) -> bool:
    """Returns whether a relation is like `y = 2x`, with a variable alone on its left side."""
    is_named = isinstance(relation, Eq) and relation.lhs.is_Symbol
    return bool(is_named and not relation.rhs.has(relation.lhs))


def are_equivalent(
    wanted: Relational, answer: Relational, float_rounding: int, numeric_precision: int
) -> bool:
    """Compares two relations by their solutions; the arguments are those of math-verify.

    If nothing or everything solves them, one must be a multiple of the other.
    """
    # Solving can take seconds, and relations between different variables do not need it.
    if {x.name for x in wanted.free_symbols} != {x.name for x in answer.free_symbols}:
        return False
    # Two formulas for the same variable have already been compared by their difference. With
    # decimals, that may be a rounding error, which solving removes.
    is_exact = not wanted.has(Float) and not answer.has(Float)
    if is_exact and _is_solved(wanted) and _is_solved(answer) and wanted.lhs == answer.lhs:
        return False
    if not sympy_solve_and_compare(wanted, answer, float_rounding, numeric_precision):
        return False
    solutions = solve(wanted, wanted.free_symbols)
    if solutions not in ([], S.true, S.false):
        return True
    if type(wanted) is not type(answer) or _relates_numbers(wanted):
        return False
    factor = simplify((wanted.lhs - wanted.rhs) / (answer.lhs - answer.rhs))
    is_allowed = factor.is_nonzero if isinstance(wanted, Eq) else factor.is_positive
    return bool(factor.is_number and is_allowed)
