"""Tells expressions apart by their values, which takes far less time than simplifying them."""

from math_verify.grader import sympy_numeric_eq, sympy_symbolic_eq
from sympy import Basic, Expr, Float, UnevaluatedExpr
from sympy.concrete.expr_with_limits import ExprWithLimits
from sympy.core.function import AppliedUndef

from rlzoo.rewards.math.values import TOLERANCE

# Numbers are evaluated to this many digits before they are compared.
_DIGITS = 40
# A formula that is 0 everywhere may have a value of this size, through rounding errors.
ROUNDING_ERROR = 1e-6


def differ_at_a_point(wanted: Basic, answer: Basic, margin: float = 0.0) -> bool:
    """Returns whether two formulas differ at one test point, by `TOLERANCE` plus `margin`."""
    pair = (wanted, answer)
    if not all(isinstance(x, Expr) for x in pair):
        return False
    if any(x.has(ExprWithLimits, UnevaluatedExpr, AppliedUndef) for x in pair):
        # Some expressions cannot be evaluated at a test point: a sum may be very long, 5% may mean
        # 5 as well as 0.05, and an undefined f(x) has no value.
        return False
    names = sorted({symbol.name for x in pair for symbol in x.free_symbols})
    values = {name: Float(0.7 + 0.37 * i, _DIGITS) for i, name in enumerate(names)}
    try:
        a, b = (x.subs({s: values[s.name] for s in x.free_symbols}).evalf() for x in pair)
        return bool(abs(a - b) > TOLERANCE * max(abs(a), abs(b)) + margin)
    except Exception:
        # sympy raises many different types of exception.
        return False


def are_far(wanted: Basic, answer: Basic) -> bool:
    """Returns whether the relative difference of two numbers is too large for equality.

    This also separates tiny numbers, which math-verify rounds to 0.
    """
    pair = (wanted, answer)
    if not all(isinstance(x, Expr) and x.is_number for x in pair) or wanted == answer:
        return False
    try:
        a, b = (x.evalf(_DIGITS) for x in pair)
        size = max(abs(a), abs(b))
        if size < 10**-_DIGITS and any(x.is_zero is None for x in pair):
            # Both values are 0, apart from rounding errors.
            return False
        limit = TOLERANCE if any(x.has(Float) for x in pair) else 10 ** (10 - _DIGITS)
        return bool(abs(a - b) > limit * size)
    except Exception:
        # sympy raises many different types of exception.
        return False


def are_equal_numbers(a: Basic, b: Basic, float_rounding: int, numeric_precision: int) -> bool:
    """Compares as math-verify's `sympy_numeric_eq` does, but keeps tiny numbers apart."""
    return bool(sympy_numeric_eq(a, b, float_rounding, numeric_precision)) and not are_far(a, b)


def are_equal_formulas(a: Basic, b: Basic) -> bool:
    """Compares as math-verify's `sympy_symbolic_eq` does, but tries a test point first."""
    return not differ_at_a_point(a, b, ROUNDING_ERROR) and bool(sympy_symbolic_eq(a, b))
