r"""Lets math-verify compare the spellings of a range: `1 < x < 2`, `x \in (1, 2)` and `(1, 2)`.

It reads `\in` as an equals sign, and takes an open interval for the list of its two ends.
"""

import re
from itertools import combinations

from sympy import Basic, Eq, FiniteSet, Interval, S, Tuple, Union
from sympy.core.relational import Relational
from sympy.logic.boolalg import Boolean

_IN = re.compile(r"\\in(?![a-z])")


def is_range(value: Basic, text: str) -> bool:
    r"""Returns whether an answer is an inequality, or has the form `x \in (1, 2)`.

    `(1, 2)` and `P = (1, 2)` are no ranges, because they may be points.
    """
    return _is_inequality(value) or (_is_named_interval(value) and bool(_IN.search(text)))


def lists_values(value: Basic) -> bool:
    """Returns whether an answer is like `1, 2` or `x = 1, x = 2`."""
    if not isinstance(value, FiniteSet) or len(value) < 2:
        return False
    return all((x.rhs if isinstance(x, Eq) else x).is_number for x in value.args)


def as_intervals(wanted: Basic, answer: Basic) -> tuple[Basic, Basic]:
    """Converts an inequality to intervals, if the other answer consists of intervals."""
    wanted = _without_variable(wanted, answer)
    answer = _without_variable(answer, wanted)
    if any(isinstance(x, Interval | Union) for x in (wanted, answer)):
        return _solution_set(wanted), _solution_set(answer)
    return wanted, answer


def _is_inequality(value: Basic) -> bool:
    parts = value.args if isinstance(value, FiniteSet) else [value]
    return all(isinstance(x, Boolean) and x.has(Relational) and not x.has(Eq) for x in parts)


def _is_named_interval(value: Basic) -> bool:
    has_one_name = isinstance(value, Eq) and not isinstance(value.lhs, Tuple)
    return has_one_name and isinstance(value.rhs, Interval | Union)


def _without_variable(value: Basic, other: Basic) -> Basic:
    r"""Reduces `x \in (1, 2)` to the interval, if the other answer is an inequality for x."""
    is_comparable = _is_named_interval(value) and _is_inequality(other)
    return value.rhs if is_comparable and other.free_symbols == {value.lhs} else value


def _solution_set(value: Basic) -> Basic:
    """Converts `x < 2` to an interval, and `x < 2, x > 3` to a union of two intervals.

    Inequalities that are not solved for the variable are kept, because they may repeat the
    question. So are those that overlap, because `x > 1, x < 2` means that both hold.
    """
    parts = value.args if isinstance(value, FiniteSet) else [value]
    if not all(isinstance(part, Boolean) for part in parts):
        return value
    conditions = (condition for part in parts for condition in part.atoms(Relational))
    names = {side for c in conditions for side in c.args if not side.is_number}
    if len(names) != 1 or not names.pop().is_Symbol:
        return value
    try:
        solutions = [part.as_set() for part in parts]
    except NotImplementedError, TypeError, ValueError:
        # sympy has no set of real numbers for a condition such as x = 1 + i.
        return value
    overlap = any(not (a & b).is_finite_set for a, b in combinations(solutions, 2))
    return value if overlap or S.EmptySet in solutions else Union(*solutions)
