"""Tells apart formulas of matrices, such as `AB` and `BA`, or `A^T` and `A`.

math-verify reads every variable as a real number, so it calls these equal. If a question calls
some letters matrices, two formulas must also agree when test matrices replace these letters.
"""

import math
import random
import re
from functools import partial, reduce
from operator import add, mul
from typing import NamedTuple

import mpmath
from antlr4 import ParserRuleContext
from latex2sympy2_extended.latex2sympy2 import ConversionConfig, _Latex2Sympy
from sympy import Basic, Eq, FiniteSet, I, S, Symbol, Tuple, transpose

from rlzoo.rewards.math.numeric import ROUNDING_ERROR
from rlzoo.rewards.math.text_commands import TEXT
from rlzoo.rewards.math.values import TOLERANCE

_CAPITAL = re.compile(r"(?<![A-Za-z\\])[A-Z](?![A-Za-z])")
# Matches the delimiters and font commands around a letter in a sentence.
_MARKUP = re.compile(r"\$|\\[()]|\\(?:mathbf|boldsymbol|bm)(?![a-z])|[{}]")
_NAME = rf"{_CAPITAL.pattern}(?:_\w)?"
_NAMES = rf"({_NAME}(?:(?:, ?|,? and ){_NAME}){{0,9}})"
# These capture the letters in "the matrices A and B" and in "let A and B be square matrices".
_DECLARATIONS = (
    re.compile(rf"\b[Mm]atri(?:x|ces) {_NAMES}"),
    re.compile(
        rf"{_NAMES} (?:be|is|are) (?:(?!\b(?:of|in|and)\b)[^.;?]){{0,60}}?\bmatri(?:x|ces)\b"
    ),
)
# Matches "commute", and an equation such as AB = BA or [A, B] = 0.
_COMMUTE = re.compile(
    r"commut|\b([A-Z]) ?([A-Z]) ?= ?\2 ?\1\b|\[[A-Z], ?[A-Z]\] ?= ?[0O](?!\.?\d)", re.IGNORECASE
)
# These match the adjectives for a property, but not the nouns "the diagonal" and "the covariance".
_ADJECTIVE = r"\b(?<!not )(?:(?<!the )(?:{0})\b|(?:{0})(?= matri))"
_DIAGONAL = re.compile(_ADJECTIVE.format("(?<!block )(?<!-)diagonal"), re.IGNORECASE)
_IMPLIES_SYMMETRY = re.compile(_ADJECTIVE.format("(?:semi)?definite|covariance"), re.IGNORECASE)
# These capture the letters that an adjective describes: the next ones, as in "a diagonal n x n
# matrix A", or else the last ones of the sentence so far.
_NAMES_AFTER = re.compile(
    rf"(?:(?!\b(?:and|with|the|an?)\b)[^.;?,A-Z]){{1,20}}?matri(?:x|ces) {_NAMES}"
)
_NAMES_BEFORE = re.compile(rf"{_NAMES}(?:(?!{_CAPITAL.pattern})[^.;?])*$")
# The letters are searched in this many characters before an adjective.
_CONTEXT = 120
_TRANSPOSE = re.compile(r"\^ ?(\{ ?)?\\(?:top|intercal)(?![a-z])(?(1) ?\})")
# Matches what square test matrices cannot evaluate: a word such as "tr", or a transposed vector.
_WORD_OR_VECTOR = re.compile(rf"{TEXT}|[a-z](?:_\{{?\w\}}?)?\^\{{?T")
# The number of rows and columns of a test matrix.
_ORDER = 3
# Above this condition number, rounding errors could make two equal inverses differ.
_MAX_CONDITION = 1e8
# Turns orthogonal eigenvectors into those of a matrix that is not symmetric.
_SHEAR = mpmath.matrix([[1, 1, 1], [0, 1, 1], [0, 0, 1]])


class Matrices(NamedTuple):
    """The letters of a question's matrices, and those among them that have a property."""

    letters: frozenset[str]
    symmetric: frozenset[str]
    diagonal: frozenset[str]


def find_matrices(question: str) -> Matrices | None:
    """Returns what a question calls matrices, or None if it has none or says that they commute."""
    if "matri" not in question.lower():
        return None
    text = " ".join(_MARKUP.sub("", question).split())
    names = " ".join(x for pattern in _DECLARATIONS for x in pattern.findall(text))
    if not names or _COMMUTE.search(text):
        return None
    letters = frozenset(_CAPITAL.findall(names))
    # Other capitals, such as the N of "an N x N diagonal matrix", must not get a property.
    text = _CAPITAL.sub(lambda x: x[0] if x[0] in letters else x[0].lower(), text)
    symmetric = letters if "symmetric" in text.lower() else _described(_IMPLIES_SYMMETRY, text)
    return Matrices(letters, symmetric, _described(_DIAGONAL, text))


def _described(adjective: re.Pattern[str], text: str) -> frozenset[str]:
    """Returns the letters that a text describes with an adjective."""
    letters: set[str] = set()
    for word in adjective.finditer(text):
        before = text[max(0, word.start() - _CONTEXT) : word.start()]
        if names := _NAMES_AFTER.match(text, word.end()) or _NAMES_BEFORE.search(before):
            letters.update(_CAPITAL.findall(names[1]))
    return frozenset(letters)


def with_plain_transposes(answer: str) -> str:
    r"""Rewrites `A^\top` as `A^T`, which the parser reads."""
    return _TRANSPOSE.sub("^T", answer)


def differ_as_matrices(wanted: str, answer: str, matrices: Matrices) -> bool:
    """Returns whether the test matrices show that two answers differ.

    The result is False if an answer cannot be evaluated, as with a determinant or a norm.
    """
    if _WORD_OR_VECTOR.search(f"{wanted} {answer}"):
        return False
    try:
        a, b = (_MatrixParser(matrices.letters).parse(x) for x in (wanted, answer))
        return (_has_matrix(a) or _has_matrix(b)) and _differ(a, b, matrices)
    except Exception:
        # The parser and sympy raise many different types of exception.
        return False


class _MatrixParser(_Latex2Sympy):  # type: ignore[misc]
    """Reads I as the identity, and the matrices as variables that do not commute."""

    def __init__(self, letters: frozenset[str]) -> None:
        super().__init__(config=ConversionConfig(lowercase_symbols=False))
        self.letters = letters

    def convert_atom_expr(self, atom_expr: ParserRuleContext) -> Basic:
        atom = super().convert_atom_expr(atom_expr)
        if atom is I:
            return S.One
        return atom.xreplace({x: self.variable(x.name) for x in atom.free_symbols})

    def convert_interval(self, expr: ParserRuleContext) -> Tuple:
        """Reads `(A, B)` as a pair, because matrices bound no interval."""
        return Tuple(*map(self.convert_expr, expr.expr()))

    def variable(self, name: str) -> Symbol:
        """`A` and `A_1` are matrices, but an entry such as `A_{12}` is a number."""
        letter, _, index = name.partition("_")
        is_matrix = letter in self.letters and len(index) <= 1
        return Symbol(name, commutative=False) if is_matrix else Symbol(name.lower(), real=True)


def _has_matrix(formula: Basic) -> bool:
    return not all(x.is_commutative for x in formula.free_symbols)


def _differ(wanted: Basic, answer: Basic, matrices: Matrices) -> bool:
    """Compares tuples by position, lists in any order, and equations by their right sides."""
    differ = partial(_differ, matrices=matrices)
    if isinstance(wanted, Eq) and isinstance(answer, Eq):
        return wanted.lhs == answer.lhs and differ(wanted.rhs, answer.rhs)
    if isinstance(wanted, Tuple) and isinstance(answer, Tuple):
        return any(map(differ, wanted, answer, strict=False))
    if isinstance(wanted, FiniteSet | Tuple) and isinstance(answer, FiniteSet | Tuple):
        return any(all(differ(item, other) for other in answer.args) for item in wanted.args)
    a, b = (_value(x, matrices) for x in (wanted, answer))
    size = max(mpmath.norm(a), mpmath.norm(b))
    return bool(mpmath.norm(a - b) > TOLERANCE * size + ROUNDING_ERROR)


def _value(formula: Basic, matrices: Matrices) -> mpmath.matrix:
    """Evaluates a formula for the test matrices. A number becomes a multiple of the identity."""
    value = partial(_value, matrices=matrices)
    if not _has_matrix(formula):
        return mpmath.eye(_ORDER) * complex(_number(formula))
    if formula.is_Symbol:
        return _test_matrix(formula.name, matrices)
    if formula.is_Add or formula.is_Mul:
        return reduce(add if formula.is_Add else mul, map(value, formula.args))
    if isinstance(formula, transpose):
        return value(formula.args[0]).T
    if formula.is_Pow and (exponent := _number(formula.exp)).is_Integer:
        base = value(formula.base)
        return _inverse(base) ** int(-exponent) if exponent < 0 else base ** int(exponent)
    raise ValueError(f"{formula} has no value for matrices")


def _inverse(matrix: mpmath.matrix) -> mpmath.matrix:
    if mpmath.cond(matrix) > _MAX_CONDITION:
        raise ValueError("the matrix is too close to singular")
    return matrix**-1


def _test_matrix(name: str, matrices: Matrices) -> mpmath.matrix:
    """Returns the random complex matrix that stands for a variable.

    Its eigenvalues lie on the unit circle. So its high powers do not hide the other terms of a sum.
    """
    rng = random.Random(name)
    # The eigenvalues are far apart, since a multiple of the identity commutes with every matrix.
    angles = [math.tau * (i + rng.uniform(0.1, 0.9)) / _ORDER for i in range(_ORDER)]
    eigenvalues = mpmath.diag([mpmath.expj(angle) for angle in angles])
    letter = name[0]
    if letter in matrices.diagonal:
        return eigenvalues
    entries = [[rng.gauss() for _ in range(_ORDER)] for _ in range(_ORDER)]
    rotation, _ = mpmath.qr(mpmath.matrix(entries))
    eigenvectors = rotation if letter in matrices.symmetric else rotation * _SHEAR
    return eigenvectors * eigenvalues * eigenvectors**-1


def _number(formula: Basic) -> Basic:
    """Replaces the variables that are numbers by small integers, which can be exponents too."""
    numbers = [x for x in formula.free_symbols if x.is_commutative]
    return formula.subs({x: random.Random(x.name).randint(2, 6) for x in numbers}).doit()
