"""Detects answers that only copy an expression from the question (docs/reference/math_verifier.md).

The question, the answer and the reference answer are read by the same rules: they are normalized as
in the verifier, and the names and units of their values are removed. Two expressions are the same
if they differ only in notation, in brackets, and in the order of terms and of plain factors.
Nothing is evaluated, so this is safe for any text.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

from rlzoo.rewards.math.extraction import PROSE, plain
from rlzoo.rewards.math.options import split_question
from rlzoo.rewards.math.spelling import STRUCTURE, normalise, number, with_units
from rlzoo.rewards.math.units import UNITS, without_units

# The canonical form of an expression: its terms, each as a tuple of its sign and its tokens.
Form = tuple[tuple[str, ...], ...]

_SIGNS = str.maketrans(
    {"×": "*", "·": "*", "⋅": "*", "÷": "/", "−": "-", "–": "-", "＋": "+", "（": "(", "）": ")"}
    | {"²": "^2", "³": "^3", "√": r"\sqrt ", "π": r"\pi ", "≤": r"\le ", "≥": r"\ge "}
)
# One-letter units are left out, because a single letter may be a variable.
_UNIT = "|".join(sorted(unit for unit in UNITS if len(unit) > 1))
_NOTATIONS = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?<=\d),\\! ?", ","),
        (r"\\(?:left|right|[bB]igg?[lr]?|displaystyle)(?![a-z])|\\[,;:! ]|~", " "),
        (r"(?<=\d)(?:\{,\}|,)(?=\d{3}(?!\d))", ""),  # thousands separators: 1,000
        (r"\\[lc]dots|\.\.\.|…", r"\\dots "),
        (r"\\[dtc](?=frac|binom)", r"\\"),
        (r"\\frac ?(\w) ?(\w)", r"\\frac{\1}{\2}"),
        (r"\\frac ?(\w)(?=\{)", r"\\frac{\1}"),
        (r"(\\frac\{[^{}]{1,40}\})(\w)", r"\1{\2}"),
        (r"(?<=[\w)]) ?\*\* ?(?=[\d(])(?<![A-Za-z]{2} \*\*)", "^"),
        (r"\*\*", " "),  # Removes Markdown's bold markers.
        (r"\\(?:cdot|times)(?![a-z])|(?<=\d) (?:x|times|multiplied by) (?=\d)", " * "),
        (r"\\(?:div|over)(?![a-z])|(?<=\d) (?:divided by|over) (?=\d)", " / "),
        (r"(?<=\d) plus (?=\d)", " + "),
        (r"(?<=\d) minus (?=\d)", " - "),
        (r"\\[bp]?mod(?![a-z])|\bmod(?:ulo)?\b|(?<=\d) ?\\?% ?(?=\d)", r" \\mod "),
        (r"(?<![\\a-z])(?=(?:sqrt|sin|cos|tan|log|ln|exp|gcd|lcm)\b)", r"\\"),
        # Removes a dollar sign or line break after an operator, as in "$3 + $9".
        (r"(?<=[-+*/^]) ?[$\n]", " "),
        (r"\^ ?\{?\\circ\}?|\\\$|\\?%", " "),
        (rf"\\mathrm(?=\{{ ?(?:{_UNIT})\}})", r"\\text"),
        # Removes the exponent of a unit.
        (r"(\\(?:text\w*|mbox)\{[^{}]{0,40}\}) ?\^ ?(?:\d|\{-?\d\})", r"\1"),
    )
]
_TOKENS = re.compile(
    r"\d*\.?\d+|\\(?:text\w*|mbox|begin|end)\{[^{}]{0,200}\}|\\[A-Za-z]+|\\.|[^\W\d_]+(?:'[a-z]+)?"
    r"|\} ?\{|\S|\n"
)
_RELATIONS = frozenset(r"= < > \le \leq \ge \geq \ne \neq \equiv \approx".split())
_OPERATORS = frozenset("+-*/^_!|")
_OPENING = frozenset("([{")
_CLOSING = frozenset(")]}")
_BREAKS = frozenset(r"\boxed \quad \qquad".split())
# Matches a factor, divisor or exponent of 1.
_NEUTRAL = re.compile(r"[*/^] 1(?!\S| \^)|(?<!\S)(?<![\^/] )1 \*")

_CHOOSES = re.compile(
    r"\b(?:or|which|among|order|sort|arrange|choose|select|options?|choices?|least|(?:max|min)imum"
    r"|(?:larg|small|great|bigg|high|low|clos)e(?:r|st))\b|哪|还是",
    re.IGNORECASE,
)
_BETWEEN_ITEMS = re.compile(r"(?:\W|\\q?quad|\\text|\b(?:or|and)\b|还是|[和或]){1,30}")
_SEPARATOR = re.compile(r"[,;，、\n]|\b(?:or|and)\b|quad|还是|[和或]")
_LABEL = re.compile(r"(?<![\w\\])(?:\([A-Ja-j]\)|[A-J][).:](?=[\s}$]))")

_DELIMITER = re.compile(r"(?<!\\)(?:\$|\\[()\[\]])")  # the start or end of a LaTeX formula


class Expression(NamedTuple):
    """A sequence of numbers, variables and operators in a text."""

    text: str
    # The canonical form of each side of the expression, split at relation signs such as = and <. An
    # expression without such a sign has one side.
    sides: tuple[Form, ...]
    before: str  # the text between the previous expression and this one


def is_copied(question: str, reference: str, answer: str) -> bool:
    """Returns whether an answer copies an expression from the question.

    It is not a copy if the reference answer has the expression too, or if the question offers it as
    a choice.

    The text before "=" is a name or a calculation, and not the value: the reference answer `3+9 =
    12` does not allow `3+9`. Whole equations are compared too, if the reference answer has one.

    A decimal number or a reduced fraction is normally a final value. It is a copy only if the
    question has no other number, and one of answer and reference answer is a fraction and the other
    a decimal. The task is then to convert the number.

    Args:
        reference, answer: the two answers, normalized by `with_units`.
    """
    if not question or answer.isdigit() or _repeats_reference(reference, answer):
        return False
    wanted = _values(reference, attached_units=False)
    attached_units = number(normalise(wanted)) is not None
    results = _new_equations(reference, answer)
    allowed = _allowed_forms(reference, wanted, answer)
    for value in {x.text: x for x in _expressions(_values(answer, attached_units))}.values():
        form = value.sides[-1]
        if _is_value(value.text):
            if _is_conversion(question, wanted, value.text):
                results.add(form)
        elif _has_operation(form) and form not in allowed:
            results.add(form)
    return any(form in _asked_forms(question, attached_units) for form in results)


def _repeats_reference(reference: str, answer: str) -> bool:
    """Returns whether an answer repeats the reference answer, alone or after an "="."""
    ending = f"={reference}".replace(" ", "")
    return bool(reference) and f"={answer}".replace(" ", "").endswith(ending)


def _values(text: str, attached_units: bool) -> str:
    """Strips names and units from a list of values: `x = 3 m, f(1, 2) = 4` becomes `3, 4`."""
    text = text.rstrip("= ")
    values = []
    start = 0
    depth = 0
    for mark in STRUCTURE.finditer(text):
        if mark["opening"]:
            depth += 1
        elif mark["closing"]:
            depth = max(0, depth - 1)
        elif depth == 0:
            if mark["separator"]:
                values.append(text[start : mark.start()])
            start = mark.end()
    values.append(text[start:])
    return ", ".join(without_units(value.strip(), attached_units) for value in values)


def _allowed_forms(reference: str, values: str, answer: str) -> set[Form]:
    """Returns the question expressions that an answer may repeat, in canonical form.

    They do not count as copied.

    These are the reference answer's values. An answer that has all of them may also end with
    another side of the reference answer, as `z = x+y` does for `x+y = z`.
    """
    allowed = _forms(_expressions(values))
    if allowed <= _forms(_expressions(answer)):
        allowed |= _forms(_expressions(reference))
    return allowed


def _new_equations(reference: str, answer: str) -> set[Form]:
    """Returns the answer's equations and inequalities that the reference answer lacks.

    The set is empty if the reference answer has no equation or inequality.
    """
    wanted = {x.sides for x in _expressions(reference) if len(x.sides) > 1}
    if not wanted:
        return set()
    given = {x.sides for x in _expressions(answer) if len(x.sides) > 1}
    return {_joined(sides) for sides in given - wanted if any(map(_has_operation, sides))}


# Cached, because the responses of a group share their question.
@lru_cache(maxsize=1024)
def _asked_forms(question: str, attached_units: bool) -> frozenset[Form]:
    """Returns the canonical forms of a question's expressions, leaving out answer choices.

    Each side of an equation is included too.
    """
    expressions = _expressions(question)
    chooses = _CHOOSES.search(question) is not None
    is_listed = [i > 0 and chooses and _joins_items(x.before) for i, x in enumerate(expressions)]
    asked = {*_DELIMITER.split(question)}
    offered = {*split_question(question).options.values()}
    for i, expression in enumerate(expressions):
        is_choice = any(is_listed[i : i + 2]) or _follows_label(expression.before)
        texts = offered if is_choice else asked
        # A final "!" may be a factorial or the end of the sentence, so both readings are added.
        texts |= {expression.text, expression.text.removesuffix("!")}
    return _forms_as_answers(asked, attached_units) - _forms_as_answers(offered, attached_units)


def _forms_as_answers(texts: Iterable[str], attached_units: bool) -> frozenset[Form]:
    """Returns the canonical forms of all expressions in `texts`, the pieces of a question.

    The pieces are first normalized in the same way as answers.
    """
    answers = {*map(with_units, texts)}
    answers |= {_values(answer, attached_units) for answer in answers}
    return frozenset(_forms(x for answer in answers for x in _expressions(answer)))


def _forms(expressions: Iterable[Expression]) -> set[Form]:
    return {form for x in expressions for form in (*x.sides, _joined(x.sides))}


def _joins_items(text: str) -> bool:
    is_in_sentence = not re.search(r"[.?!:]", text)
    return is_in_sentence and bool(_BETWEEN_ITEMS.fullmatch(text) and _SEPARATOR.search(text))


def _follows_label(text: str) -> bool:
    return re.search(r"§[^\w.?!]{0,20}$", text[-30:]) is not None


def _is_value(text: str) -> bool:
    """Returns whether a text is a decimal number, or a fraction that cannot be reduced."""
    value = number(text)
    if value is None or not re.search(r"/|frac", text):
        return value is not None
    return value.denominator == int(re.findall(r"\d+", text)[-1]) > 1


def _is_conversion(question: str, reference: str, value: str) -> bool:
    is_fraction = [re.search(r"/|frac", text) is not None for text in (reference, value)]
    if number(reference) is None or is_fraction[0] == is_fraction[1]:
        return False
    return re.findall(r"\d", split_question(question).stem) == re.findall(r"\d", value)


def _has_operation(form: Form) -> bool:
    return len(form) > 1 or len(form[0]) > 2


def _joined(sides: Sequence[Form]) -> Form:
    """Joins the sides of an equation or inequality into a single canonical `Form`."""
    return tuple(term for side in sides for term in (("=",), *side))[1:]


# The following functions find the mathematical expressions in a text, and convert them to canonical
# form.


def _expressions(text: str) -> list[Expression]:
    text = _LABEL.sub("§", plain(text).translate(_SIGNS))
    for pattern, replacement in _NOTATIONS:
        text = pattern.sub(replacement, text)
    expressions = []
    end = 0
    for run in _runs(text):
        source = text[run[0].start() : run[-1].end()]
        if sides := tuple(filter(None, map(_form, _sides([token[0] for token in run])))):
            expressions.append(Expression(source, sides, text[end : run[0].start()]))
            end = run[-1].end()
    return expressions


def _runs(text: str) -> Iterator[list[re.Match[str]]]:
    """Yields the tokens of each mathematical expression in a text."""
    run: list[re.Match[str]] = []
    for token in _TOKENS.finditer(text):
        if _is_math(token):
            run.append(token)
        elif run:
            yield run
            run = []
    if run:
        yield run


def _is_math(token: re.Match[str]) -> bool:
    text = token[0]
    if text[0] == "\\":
        return text[1:].isalpha() and text not in _BREAKS
    if not text[0].isalpha():
        return text[-1].isdigit() or text[0] in _OPERATORS | _OPENING | _CLOSING | _RELATIONS
    if len(text) > 2 or PROSE.search(text) or text == "or" or not text.isascii():
        return False
    before = token.string[max(0, token.start() - 2) : token.start()]
    after = token.string[token.end() : token.end() + 3]
    # Letters next to an operator are variables. Elsewhere, a letter directly before a number or a
    # word is read as a word, like the Spanish "y" in "y 3 + 9".
    is_factor = re.search(r"[=<>_+*/^({-] ?$|[\d)}]$", before) or re.match(r" ?[=<>_+*/^-]", after)
    return bool(is_factor) or (len(text) == 1 and not re.match(r" \d| \w\w|:", after))


def _sides(tokens: Sequence[str]) -> list[list[str]]:
    sides: list[list[str]] = [[]]
    for token in tokens:
        if token in _RELATIONS:
            sides.append([])
        elif len(token) > 1 and token[0] == "}":
            # The "}{" between the two arguments of \frac becomes a division.
            sides[-1] += "}/{"
        elif token != r"\frac":
            sides[-1] += token if token.isalpha() else [token]
    return sides


def _form(tokens: Sequence[str]) -> Form:
    """Returns the canonical form of one side of an equation.

    A sum in brackets is a single factor, unless it is the whole side.
    """
    # Each sum in brackets is replaced by a placeholder token. This maps the token to the sum.
    sums: dict[str, Form] = {}
    levels: list[list[str]] = [[]]
    for token in tokens:
        if token in _OPENING:
            levels.append([])
        elif token not in _CLOSING:
            levels[-1].append(token)
        elif len(levels) > 1:
            inner = levels.pop()
            if {"+", "-"} & {*inner[1:]}:
                terms = _terms(inner)
                inner = [f"#{hash(terms):x}".replace("-", "#")]
                sums[inner[0]] = terms
            levels[-1] += inner
    terms = _terms([token for level in levels for token in level])
    is_one_factor = len(terms) == 1 and terms[0][0] == "+" and len(terms[0]) == 2
    return sums.get(terms[0][1], terms) if is_one_factor else terms


def _terms(tokens: Sequence[str]) -> Form:
    """Returns the terms of an expression in sorted order.

    Terms of 0 and factors of 1 are dropped, but only if an operation remains without them.
    """
    text = " ".join(tokens)
    terms = tuple(term for term in _split_terms(_NEUTRAL.sub("", text)) if term[1:] != ("0",))
    has_work = terms and (_has_operation(terms) or "#" in terms[0][1])
    return terms if has_work else _split_terms(text)


def _split_terms(text: str) -> Form:
    # The sign of a factor belongs to its term: 3 * -4 is -3 * 4.
    text = re.sub(r"(?:^|\+)([^-+]*\*) -", r"-\1", text)
    terms = []
    for sign, body in re.findall(r"([-+]?)([^-+]+)", text):
        factors = body.replace("*", " ").split()
        if all(factor[0] not in "\\/^_!|" for factor in factors):
            factors.sort()
        if factors:
            terms.append((sign or "+", *factors))
    return tuple(sorted(terms))
