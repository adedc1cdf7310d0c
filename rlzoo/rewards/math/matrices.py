"""Tells apart formulas of matrices, such as `AB` and `BA`, or `A^T` and `A`.

math-verify reads every variable as a real number, so it calls these equal. In a question about
matrices, two formulas must also agree when each capital letter is replaced by a test matrix.
"""

import random
import re
from functools import reduce
from operator import add, mul

from antlr4 import ParserRuleContext
from latex2sympy2_extended.latex2sympy2 import ConversionConfig, _Latex2Sympy
from sympy import Basic, Eq, FiniteSet, I, Matrix, S, Symbol, Tuple, eye, transpose

from rlzoo.rewards.math.grading import TOLERANCE
from rlzoo.rewards.math.numeric import ROUNDING_ERROR

_MATRIX = re.compile(r"\bmatri(?:x|ces)\b|矩阵", re.IGNORECASE)
# Matches the size of a matrix, such as `M \times N` and `M-by-N`.
_SIZE = re.compile(r"(\w)[$ -]{0,3}(?:\\times|×|\bx\b|\bby\b)[$ -]{0,3}(\w)")
# The number of rows and columns of a test matrix.
_ORDER = 3


def is_about_matrices(question: str) -> bool:
    return bool(_MATRIX.search(question))


def differ_as_matrices(wanted: str, answer: str, question: str) -> bool:
    """Returns whether the test matrices show that two answers differ.

    The result is False if an answer cannot be evaluated, as with a determinant or a norm.
    """
    sizes = {letter for size in _SIZE.findall(question) for letter in size}
    try:
        pair = [_MatrixParser(sizes).parse(x) for x in (wanted, answer)]
        return any(map(_has_matrix, pair)) and _differ(*pair)
    except Exception:
        # The parser and sympy raise many different types of exception.
        return False


class _MatrixParser(_Latex2Sympy):  # type: ignore[misc]
    """Reads I as the identity, and other capital letters as variables that do not commute."""

    def __init__(self, sizes: set[str]) -> None:
        super().__init__(config=ConversionConfig(lowercase_symbols=False))
        self.sizes = sizes

    def convert_atom_expr(self, atom_expr: ParserRuleContext) -> Basic:
        atom = super().convert_atom_expr(atom_expr)
        if atom is I:
            return S.One
        matrices = [x for x in atom.free_symbols if self.is_matrix(x.name)]
        return atom.xreplace({x: Symbol(x.name, commutative=False) for x in matrices})

    def convert_interval(self, expr: ParserRuleContext) -> Tuple:
        """Reads `(A, B)` as a pair, because matrices bound no interval."""
        return Tuple(*map(self.convert_expr, expr.expr()))

    def is_matrix(self, name: str) -> bool:
        letter = name.partition("_")[0]
        return len(letter) == 1 and letter.isupper() and letter not in self.sizes


def _has_matrix(formula: Basic) -> bool:
    return not all(x.is_commutative for x in formula.free_symbols)


def _differ(wanted: Basic, answer: Basic) -> bool:
    """Compares tuples by position, lists in any order, and "X = ..." by its right side."""
    wanted, answer = (
        x.rhs if isinstance(x, Eq) and x.lhs.is_Symbol else x for x in (wanted, answer)
    )
    if isinstance(wanted, Tuple) and isinstance(answer, Tuple):
        return any(map(_differ, wanted, answer))
    if isinstance(wanted, FiniteSet | Tuple):
        return any(all(_differ(item, other) for other in answer.args) for item in wanted.args)
    return _are_far(_value(wanted), _value(answer))


def _value(formula: Basic) -> Matrix:
    """Evaluates a formula for the test matrices. A number becomes a multiple of the identity."""
    if not _has_matrix(formula):
        return eye(_ORDER) * complex(_number(formula))
    if formula.is_Symbol:
        rng = random.Random(formula.name)
        return Matrix(_ORDER, _ORDER, lambda row, column: rng.uniform(-1, 1))
    if formula.is_Add or formula.is_Mul:
        return reduce(add if formula.is_Add else mul, map(_value, formula.args))
    if isinstance(formula, transpose):
        return _value(formula.args[0]).T
    if formula.is_Pow and (exponent := _number(formula.exp)).is_Integer:
        return _value(formula.base) ** exponent
    raise ValueError(f"{formula} has no value for matrices")


def _number(formula: Basic) -> Basic:
    """Replaces the variables that are numbers by small integers, which can be exponents too."""
    numbers = [x for x in formula.free_symbols if x.is_commutative]
    return formula.subs({x: random.Random(x.name.lower()).randint(2, 6) for x in numbers}).doit()


def _are_far(a: Matrix, b: Matrix) -> bool:
    return bool((a - b).norm() > TOLERANCE * max(a.norm(), b.norm()) + ROUNDING_ERROR)
