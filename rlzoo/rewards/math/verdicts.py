r"""Grades a response: first as text (`grading.py`), then as an expression with math-verify.

These functions have no limit of time or memory. math-verify's own time-outs are off, because they
need the main thread and whole seconds. Responses of a model go through
`rlzoo.rewards.math.verifier.VerifierPool`, which calls `verdict` in processes that it can end.

Unlike math-verify alone, rlzoo calls these pairs different:

- `2t` and `2`, where math-verify reads t as a unit;
- `5` and `1 +* 5`, which does not parse, so that math-verify reads its last number;
- `5` and `> 5`, `5` and `5 \text{ or more}`, `101_2` and `101_3`, `3:30 PM` and `3:30 AM`.

rlzoo calls these pairs equal: `6-5i` and `6-5 i`, `\frac1{1+i}` and `\frac{1-i}2`, `[0, 1)` and `0
\le x < 1`. As in math-verify, `f(x)=1` equals 1, and `x` equals `X`.
"""

import logging
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from fractions import Fraction
from functools import lru_cache, partial
from itertools import accumulate
from typing import Any

from antlr4 import Parser, ParserRuleContext
from antlr4.atn.PredictionMode import PredictionMode
from latex2sympy2_extended.latex2sympy2 import NormalizationConfig, _Latex2Sympy, convert_to_pct
from latex2sympy2_extended.sets import FiniteSet
from math_verify import LatexExtractionConfig, grader, parse, verify
from sympy import (
    Abs,
    Add,
    Basic,
    Eq,
    Expr,
    I,
    MatrixBase,
    Mul,
    S,
    Symbol,
    Tuple,
    nan,
    zoo,
)
from sympy.concrete.expr_with_limits import ExprWithLimits
from sympy.logic.boolalg import BooleanAtom
from sympy.sets import Interval

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.divisors import symbolic_divisors
from rlzoo.rewards.math.extraction import encode_answer
from rlzoo.rewards.math.grading import copies_question, correctness
from rlzoo.rewards.math.matrices import (
    Matrices,
    differ_as_matrices,
    find_matrices,
    with_plain_transposes,
)
from rlzoo.rewards.math.numeric import (
    are_equal_formulas,
    are_equal_numbers,
    are_far,
    differ_at_a_point,
)
from rlzoo.rewards.math.options import split_question
from rlzoo.rewards.math.ranges import as_intervals, is_range, lists_values
from rlzoo.rewards.math.reading import read_answers
from rlzoo.rewards.math.references import read_reference_answer
from rlzoo.rewards.math.relations import are_equal_relations, are_equivalent
from rlzoo.rewards.math.sets import as_solutions, have_equal_items, written_arguments
from rlzoo.rewards.math.spelling import finish, normalise, number, with_both_signs
from rlzoo.rewards.math.text_commands import TEXT
from rlzoo.rewards.math.values import TEXT_ANSWER, CompareExpressions, bare_values, tight

# The result of math-verify's `parse`: the sympy expression, followed by its text.
Parsed = list[Basic | MatrixBase | str]

# math-verify's removal of units is off, because it would remove variables too. `units.py` has
# already removed the units.
_LATEX = LatexExtractionConfig(
    boxed_match_priority=0,
    normalization_config=NormalizationConfig(
        basic_latex=True, units=False, malformed_operators=True, nits=True, boxed="all"
    ),
)
# The functions of math-verify's grader that rlzoo replaces.
_COMPARISONS = {
    "sympy_numeric_eq": are_equal_numbers,
    "sympy_symbolic_eq": are_equal_formulas,
    "sympy_compare_relational": are_equal_relations,
    "sympy_solve_and_compare": are_equivalent,
    "sympy_deep_compare_set_and_tuple": have_equal_items,
}
_DIFFERENTIAL = r"\{ ?d ?([A-Za-z]|\\[A-Za-z]+) ?\}"
_DERIVATIVE = re.compile(rf"\\[dt]?frac ?{_DIFFERENTIAL} ?{_DIFFERENTIAL}")
# Matches numbers with only spaces between them, as a whole answer, a side or an item of a list.
_SPACED_NUMBERS = re.compile(r"(?:^|[=,(\[] ?)[0-9.]+(?: [0-9.]+)+(?:$| ?[,)\]]|\\%)")
# Matches a variable and its values, such as x = 1 \pm 2.
_NAMED_SIGNS = re.compile(r"^(\w ?=)(?=.*\\pm(?!od))([^=]*+)$")
# Matches an equation whose left side is no single variable, such as y^2 = 2x.
_UNSOLVED = re.compile(r"(?!(?:\\\{ ?)?\w(?:_\w|_\{[^{}]*\})? ?=)[^=]*=")
_TUPLE_OF_NAMES = re.compile(r"\([a-z](?:, ?[a-z])+\) ?=", re.IGNORECASE)
EXACT = Fraction(0)
# These expressions are parsed before the first worker process is forked. The parser builds its
# tables on first use, so the workers inherit the finished tables.
_WARM_UP = (
    r"\boxed{3x^2 - x(x+1)}",
    r"\boxed{2\sqrt{3} + \pi}",
    r"\boxed{\left(1, \frac{2}{3}\right)}",
    r"\boxed{\{1, 2\}}",
    r"\boxed{[1, \infty)}",
    r"\boxed{y = 2x + 1}",
)


def start() -> None:
    """Prepares a process for `grade`; see `rlzoo.rewards.pool.WorkerPool`."""
    # Otherwise math-verify would warn that its time-outs are off.
    logging.disable(logging.CRITICAL)
    parse_in_two_stages()
    for response in _WARM_UP:
        verdict(r"\frac{1}{2}", response)
    verdict("x+1", r"\boxed{2x}")


def grade(
    reference_answer: str,
    response: str,
    tolerance: Fraction,
    question: str = "",
    rounded_references: bool = False,
) -> bytes:
    """Grades a response; returns a `Verdict` byte followed by the extracted answer."""
    result = verdict(reference_answer, response, tolerance, question, rounded_references)
    return bytes([result]) + encode_answer(answer_read(reference_answer, response, question))


def verdict(
    reference_answer: str,
    text: str,
    tolerance: Fraction = EXACT,
    question: str = "",
    rounded_references: bool = False,
) -> Verdict:
    """Checks whether the final answer in `text` equals the reference answer.

    Some answers take unlimited time or memory, so call this in a process that can be killed.

    Args:
        tolerance: a number is correct if it is at most this far from the reference answer.
        question, rounded_references: see `rlzoo.rewards.math.grade`.

    Returns:
        The verdict. It is UNVERIFIABLE only if the reference answer cannot be parsed or understood;
        see `correctness`.
    """
    compare = _choose_comparison(reference_answer, text, question)
    result = correctness(reference_answer, text, compare, question)
    if result is Verdict.WRONG and (tolerance or rounded_references):
        result = Verdict(_is_near(reference_answer, text, tolerance, question, rounded_references))
    is_copy = result is Verdict.RIGHT and copies_question(question, reference_answer, text)
    return Verdict.WRONG if is_copy else result


def _is_near(
    reference_answer: str, text: str, tolerance: Fraction, question: str, is_rounded: bool
) -> bool:
    """Returns whether an answer is within the tolerance, or rounds to the reference answer."""
    answer = answer_read(reference_answer, text, question)
    pairs = bare_values(read_reference_answer(reference_answer), answer, question)
    # In multiple choice, a close value may be another option.
    is_rounded = is_rounded and not split_question(question).options
    return any(_is_near_value(*pair, tolerance, is_rounded) for pair in pairs)


def _is_near_value(reference: str, answer: str, tolerance: Fraction, is_rounded: bool) -> bool:
    wanted = number(reference)
    value = number(answer)
    if wanted is None:
        return False
    if tolerance and value is not None and abs(wanted - value) <= tolerance:
        return True
    unit = last_place(reference) if is_rounded else None
    if unit is None:
        return False
    value = _evaluate(answer) if value is None else value
    if value is None or wanted * value <= 0:
        return False
    return -unit / 2 <= abs(value) - abs(wanted) < unit / 2


def last_place(decimal: str) -> Fraction | None:
    r"""Returns the value of a decimal's last place: 0.001 for `0.192`, 100 for `1.5 \cdot 10^3`.

    It is None for what counts as exact: integers, also as `27.0`, fractions, and decimals with one
    significant digit.
    """
    match = re.fullmatch(r"[-+]?(\d*)\.(\d+)(\D.*)?", decimal)
    value = number(decimal)
    if match is None or value is None or (value.denominator == 1 and not match[3]):
        return None
    digits = int(match[1] + match[2])
    return abs(value) / digits if digits >= 10 else None


def _evaluate(answer: str) -> Fraction | None:
    """Returns the value of an expression without variables, or None if it has no real value."""
    expression = next(iter(parse_answer(answer)), None)
    if not isinstance(expression, Expr) or not expression.is_number:
        return None
    try:
        return Fraction(float(expression))
    except Exception:
        # sympy raises many different types of exception.
        return None


def answer_read(reference_answer: str, text: str, question: str = "") -> str:
    """Returns the first candidate for the final answer in `text`, or "" if there is none."""
    answers = read_answers(read_reference_answer(reference_answer), text, question)
    return next(iter(answers), "").strip()


def symbolic_verdict(reference_answer: str, text: str) -> Verdict:
    """Grades with math-verify alone, without first comparing the answers as text or numbers."""
    answer = normalise(answer_read("", text))
    return _compare_expressions(finish(read_reference_answer(reference_answer)), answer)


def parse_in_two_stages() -> None:
    """Makes latex2sympy parse in ANTLR's fast SLL mode, and in LL mode only if that fails.

    ANTLR recommends this (PredictionMode): SLL gives either the same parse tree as LL or a syntax
    error. LL alone does not cache its full-context look-ahead and takes three times as long on
    expressions.
    """
    create_parser = _Latex2Sympy.create_parser

    def create_two_stage_parser(self: _Latex2Sympy, latex: str) -> Parser:
        parser = create_parser(self, latex)
        parse_all = parser.math

        def parse() -> ParserRuleContext:
            parser._interp.predictionMode = PredictionMode.SLL
            try:
                return parse_all()
            except Exception:  # latex2sympy raises syntax errors as bare Exceptions
                # A new lexer is needed: the old one would skip the characters that it has refused.
                return create_parser(self, latex).math()

        parser.math = parse
        return parser

    _Latex2Sympy.create_parser = create_two_stage_parser


def _choose_comparison(reference_answer: str, text: str, question: str) -> CompareExpressions:
    """Returns the function that compares expressions, as matrices if the question has some."""
    matrices = find_matrices(question)
    if matrices is None:
        return _compare_expressions
    # A prime may be a transpose, but is lost when an answer is normalized and parsed.
    if re.search("['′’]", reference_answer + answer_read(reference_answer, text, question)):
        return _compare_expressions
    return partial(_compare_matrices, matrices=matrices)


def _compare_matrices(wanted: str, answer: str, matrices: Matrices) -> Verdict:
    """Compares two answers as expressions, and then as matrices."""
    wanted, answer = map(with_plain_transposes, (wanted, answer))
    result = _compare_expressions(wanted, answer)
    if result is not Verdict.RIGHT:
        return result
    # A parse ends with the text as math-verify has normalized it.
    wanted, answer = (str(parse_answer(with_both_signs(x))[-1]) for x in (wanted, answer))
    return Verdict(not differ_as_matrices(wanted, answer, matrices))


def _compare_expressions(wanted: str, answer: str) -> Verdict:
    """Compares two answers as sympy expressions. `normalise` must have been applied to both."""
    # math-verify gets both values of a \pm, because it takes \pm 2 + 1 for 3 and -3.
    reference = _parse_reference(with_both_signs(wanted))
    values = with_both_signs(answer)
    if values != answer and reference and isinstance(reference[0], Interval | Tuple):
        # \pm 2 is neither the point nor the interval (2, -2).
        return Verdict.WRONG
    result = _compare(reference, parse_answer(values))
    # In the form x = \{2, -2\}, x = \pm 2 also equals x_1 = 2, x_2 = -2.
    sets = [_NAMED_SIGNS.sub(r"\1\\{\2\\}", text) for text in (wanted, answer)]
    if result is not Verdict.WRONG or sets == [wanted, answer] or any(map(_UNSOLVED.match, sets)):
        return result
    wanted, answer = map(with_both_signs, sets)
    return Verdict(_compare(_parse_reference(wanted), parse_answer(answer)) is Verdict.RIGHT)


def _compare(wanted: Parsed, answer: Parsed) -> Verdict:
    if wanted and answer and isinstance(wanted[0], Basic) and isinstance(answer[0], Basic):
        if _lists_values_for_range(wanted, answer) or _lists_values_for_range(answer, wanted):
            return Verdict.WRONG
        wanted_value, value = as_intervals(*as_solutions(wanted[0], answer[0]))
        if _differ_in_value(wanted_value, value):
            return Verdict.WRONG
        wanted = [wanted_value, *wanted[1:]]
        answer = [value, *answer[1:]]
    with _own_comparisons():
        if verify(wanted, answer, timeout_seconds=None):
            return Verdict.RIGHT
    return Verdict.WRONG if _is_parsed(wanted) else Verdict.UNVERIFIABLE


def _lists_values_for_range(parsed: Parsed, other: Parsed) -> bool:
    """Returns whether an answer lists single values where the other one states a range."""
    return lists_values(parsed[0]) and is_range(other[0], str(other[-1]))


@contextmanager
def _own_comparisons() -> Iterator[None]:
    """Makes math-verify use `_COMPARISONS`, which then also reach the items of lists."""
    originals = {name: getattr(grader, name) for name in _COMPARISONS}
    vars(grader).update(_COMPARISONS)
    try:
        yield
    finally:
        vars(grader).update(originals)


def _differ_in_value(wanted: Any, answer: Any) -> bool:
    """Returns whether the values of two parsed answers show that they differ."""
    if isinstance(wanted, Eq) and isinstance(answer, Eq) and wanted.lhs == answer.lhs:
        return are_far(wanted.rhs, answer.rhs)
    if not all(isinstance(x, Expr) and not x.is_Atom for x in (wanted, answer)):
        return False
    # With different variable names, math-verify decides, since it treats x and X as equal.
    has_same_names = {x.name for x in wanted.free_symbols} == {x.name for x in answer.free_symbols}
    return has_same_names and differ_at_a_point(wanted, answer)


def _is_parsed(parsed: Parsed) -> bool:
    return any(not isinstance(part, str) for part in parsed)


def parse_answer(answer: str) -> Parsed:
    """Parses an answer with math-verify, after `normalise` has been applied to it.

    Returns:
        The parse result. It is [] for an empty answer, and a single string for an answer that
        cannot be parsed, which is compared as text.
    """
    if not answer:
        return []
    if _SPACED_NUMBERS.search(answer):
        # Compare as text, because math-verify would add the numbers up: "12 34" would be 46.
        return [answer]
    if _closes_box(answer):
        return [answer]
    if TEXT_ANSWER.fullmatch(answer):
        # Otherwise a word would be parsed as a product of variables, and equal its anagrams.
        answer = rf"\text{{{answer}}}"
    answer = _without_repeated_names(answer)
    parts = answer.split(",")
    are_percentages = all(part.rstrip().endswith("%") and part.count("%") == 1 for part in parts)
    if are_percentages:
        answer = re.sub(r"\\?%", "", answer)
    # Rewrite the percent sign as a factor, because antlr 4.9.3 cannot read it.
    answer = re.sub(r"\\?%", r"\\cdot\\frac{1}{100}", answer)
    # Rename \gamma, which the grammar would read as the gamma function or Euler's constant.
    symbols = re.sub(r"\\gamma(?![A-Za-z])", r"\\varsigma", answer)
    # Write dy/dx as a quotient of two variables, because sympy would take y for a constant.
    symbols = _DERIVATIVE.sub(r"\\frac{\\delta_{\1}}{\\delta_{\2}}", symbols)
    # With "first_match", math-verify parses the whole content of \boxed{...} or nothing. It never
    # picks out a single number.
    with symbolic_divisors():
        parsed: Parsed = parse(
            rf"\boxed{{{symbols}}}", (_LATEX,), extraction_mode="first_match", parsing_timeout=None
        )
    text = str(parsed[-1]) if parsed else ""
    parsed = [_normalise_symbols(part, text) for part in parsed]
    if parsed and _has_collapsed(parsed[0], answer):
        return [Symbol(tight(answer))]
    if not _is_parsed(parsed) and (short := tight(answer)) != answer:
        # Retry without spaces, because math-verify parses a-b-c but not "a - b - c".
        return parse_answer(short)
    if not are_percentages:
        return parsed
    try:
        return [_percentage(part) for part in parsed]
    except Exception:
        # sympy raises many different types of exception.
        return [part for part in parsed if isinstance(part, str)]


# Cached, because the responses of a group share their reference answer.
_parse_reference = lru_cache(maxsize=4096)(parse_answer)


def _without_repeated_names(answer: str) -> str:
    """Rewrites `(x, y) = (1, 2), (x, y) = (3, 4)`, which parses only with one `(x, y) =`."""
    names = _TUPLE_OF_NAMES.match(answer)
    return names[0] + answer.replace(names[0], "") if names else answer


def _closes_box(answer: str) -> bool:
    """Returns whether a stray brace would hide the rest of an answer from math-verify."""
    braces = re.findall(r"\\.|[{}]", answer.rstrip("} "))
    return -1 in accumulate({"{": 1, "}": -1}.get(brace, 0) for brace in braces)


def _has_collapsed(parsed: Basic | MatrixBase | str, answer: str) -> bool:
    r"""Returns whether a parse has lost a part of the answer, which must then be compared as text.

    sympy turns `1 < 2` into true, `[3, 1]` into the empty set, and `0 \text{ then } 2` into 0.
    """
    if not isinstance(parsed, Basic):
        return False
    parts = parsed.args if isinstance(parsed, FiniteSet | Tuple) else [parsed]
    if any(isinstance(part, BooleanAtom) for part in parts):
        return True
    if parsed is S.EmptySet:
        return bool(re.search(r"\d", answer))
    has_words = re.search(rf"{TEXT}\{{[^{{}}A-Za-z]*[A-Za-z]{{2}}", answer)
    factors = (factor for product in parsed.atoms(Mul) for factor in product.args)
    return bool(has_words) and any(x.is_Number and x.is_zero for x in (parsed, *factors))


def _normalise_symbols(part: Basic | MatrixBase | str, text: str = "") -> Basic | MatrixBase | str:
    """Makes an expression use a single symbol for i, the imaginary unit.

    math-verify has two, depending on the spaces around the letter. An expression that divides by
    zero, such as the time 12:00, becomes a symbol named `text`, because in sympy 1/0 equals 2/0.
    """
    if isinstance(part, str):
        return part
    if text and part.has(zoo, nan):
        return Symbol(text)
    return _with_assumptions(part, _complex_names(part))


def _with_assumptions(part: Basic | MatrixBase, complex_names: set[str]) -> Basic | MatrixBase:
    """Replaces i by the imaginary unit, and declares the other variables real or complex."""
    symbols = part.free_symbols
    is_real = all(s.is_real and s.name not in {"i", *complex_names} for s in symbols)
    if is_real or part.has(ExprWithLimits):
        return part  # In a sum, i is an index and not the imaginary unit.
    variables = {s: Symbol(s.name, real=True) for s in symbols}
    variables |= {s: Symbol(s.name) for s in symbols if s.name in complex_names}
    try:
        if not part.has(Eq):
            imaginary_units = {s: I for s in symbols if s.name == "i"}
            return _with_pairs(part, imaginary_units).xreplace(variables | imaginary_units)
        arguments = [_with_assumptions(x, complex_names) for x in written_arguments(part)]
        # Keep the equation unevaluated: with a real x, sympy would evaluate x = 1 + i to false.
        return Eq(*arguments, evaluate=False) if isinstance(part, Eq) else part.func(*arguments)
    except Exception:
        # sympy raises many different types of exception, for example for x < i.
        return part


def _with_pairs(
    part: Basic | MatrixBase, imaginary_units: Collection[Symbol]
) -> Basic | MatrixBase:
    """Reads `(1+i, 1-i)` as a pair, because complex numbers bound no interval."""
    open_intervals = [x for x in part.atoms(Interval) if x.left_open and x.right_open]
    pairs = [x for x in open_intervals if x.has(*imaginary_units)]
    return part.xreplace({pair: Tuple(pair.start, pair.end) for pair in pairs})


def _complex_names(part: Basic | MatrixBase) -> set[str]:
    """Returns the variables of each modulus that has an imaginary constant, as `|z - i|` has.

    With a real z, that would equal `|z + i|`. The variables of `|a + bi|` are real.
    """
    names: set[str] = set()
    for modulus in part.atoms(Abs):
        units = {I, *(s for s in modulus.free_symbols if s.name == "i")}
        imaginary = [term for term in Add.make_args(modulus.args[0]) if term.has(*units)]
        if imaginary and all(term.free_symbols <= units for term in imaginary):
            names |= {s.name for s in modulus.free_symbols - units}
    return names


def _percentage(part: Basic | MatrixBase | str) -> Basic | MatrixBase | str:
    if isinstance(part, str):
        return f"{part}%"
    if isinstance(part, Eq):
        return Eq(part.lhs, _percentage(part.rhs), evaluate=False)
    if isinstance(part, (FiniteSet, Tuple)):
        return type(part)(*map(_percentage, written_arguments(part)))
    return convert_to_pct(part.doit() if part.is_number else part)
