"""Whether an answer only repeats an expression of the question (docs/rewards.md).

Question, answer and reference answer are all split into expressions by the same rules. Two
expressions are the same if they differ only in notation, in brackets, and in the order of terms and
of plain factors. Nothing is evaluated, so this is safe for any text.
"""

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

from rlzoo.rewards.math.extraction import PROSE, plain
from rlzoo.rewards.math.spelling import number

Form = tuple[tuple[str, ...], ...]  # the terms of an expression, each as its sign and its tokens

_SIGNS = str.maketrans(
    {"×": "*", "·": "*", "⋅": "*", "÷": "/", "−": "-", "–": "-", "＋": "+", "（": "(", "）": ")"}
    | {"²": "^2", "³": "^3", "√": r"\sqrt ", "π": r"\pi ", "≤": r"\le ", "≥": r"\ge "}
)
_NOTATIONS = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?<=\d),\\! ?", ","),
        (r"\\(?:left|right|[bB]igg?[lr]?|displaystyle)(?![a-z])|\\[,;:! ]|~", " "),
        (r"(?<=\d)(?:\{,\}|,)(?=\d{3}(?!\d))", ""),  # 1,000
        (r"\\[lc]dots|\.\.\.|…", r"\\dots "),
        (r"\\[dtc](?=frac|binom)", r"\\"),
        (r"\\frac ?(\w) ?(\w)", r"\\frac{\1}{\2}"),
        (r"\\frac ?(\w)(?=\{)", r"\\frac{\1}"),
        (r"(\\frac\{[^{}]{1,40}\})(\w)", r"\1{\2}"),
        (r"(?<=[\w)]) ?\*\* ?(?=[\d(])(?<![A-Za-z]{2} \*\*)", "^"),
        (r"\*\*", " "),  # bold
        (r"\\(?:cdot|times)(?![a-z])|(?<=\d) (?:x|times|multiplied by) (?=\d)", " * "),
        (r"\\(?:div|over)(?![a-z])|(?<=\d) (?:divided by|over) (?=\d)", " / "),
        (r"(?<=\d) plus (?=\d)", " + "),
        (r"(?<=\d) minus (?=\d)", " - "),
        (r"\\[bp]?mod(?![a-z])|\bmod(?:ulo)?\b|(?<=\d) ?\\?% ?(?=\d)", r" \\mod "),
        (r"(?<![\\a-z])(?=(?:sqrt|sin|cos|tan|log|ln|exp|gcd|lcm)\b)", r"\\"),
        (r"(?<=[-+*/^]) ?[$\n]", " "),  # $3 + $9
        (r"\^ ?\{?\\circ\}?|\\\$|\\?%", " "),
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
_NEUTRAL = re.compile(r"[*/^] 1(?!\S| \^)|(?<!\S)(?<![\^/] )1 \*")  # factors of 1

_CHOOSES = re.compile(
    r"\b(?:or|which|among|order|sort|arrange|choose|select|options?|choices?|least|(?:max|min)imum"
    r"|(?:larg|small|great|bigg|high|low|clos)e(?:r|st))\b|哪|还是",
    re.IGNORECASE,
)
_BETWEEN_ITEMS = re.compile(r"(?:\W|\\q?quad|\\text|\b(?:or|and)\b|还是|[和或]){1,30}")
_SEPARATOR = re.compile(r"[,;，、\n]|\b(?:or|and)\b|quad|还是|[和或]")
_LABEL = re.compile(r"(?<![\w\\])(?:\([A-Ja-j]\)|[A-J][).:](?=[\s}$]))")


class Expression(NamedTuple):
    """A run of numbers, variables and operators."""

    text: str
    sides: tuple[Form, ...]  # between its signs of equality and inequality
    before: str  # the text since the expression before it


def is_copied(question: str, reference: str, answer: str) -> bool:
    """Whether an answer has an expression of the question that the reference answer does not have,
    and that the question does not offer as a choice.

    A decimal number or a reduced fraction is a value. It is a copy only if the question has no
    other number and the reference answer is of the other kind: then the task is to convert it.

    Args:
        reference, answer: as read from the reference answer and from the response.
    """
    if not question or answer.isdigit():
        return False
    asked = _asked_forms(question)
    wanted = _expressions(reference)
    allowed = {form for x in wanted for form in (*x.sides, _joined(x.sides))}
    wants_relation = any(len(x.sides) > 1 for x in wanted)
    if not wants_relation and len(wanted) <= 1:
        # The rest is work, which the verifier ignores.
        answer = answer.rstrip("= ").rpartition("=")[2]
    for expression in {x.text: x for x in _expressions(answer)}.values():
        sides = expression.sides
        if _is_value(expression.text):
            if sides[-1] in asked and _is_conversion(question, reference, expression.text):
                return True
            continue
        results = [sides[-1:], sides] if wants_relation else [sides[-1:]]
        for result in results:
            form = _joined(result)
            if form in asked and form not in allowed and any(map(_has_operation, result)):
                return True
    return False


@lru_cache(maxsize=1024)  # the responses of a group share their question
def _asked_forms(question: str) -> frozenset[Form]:
    """The expressions of a question and their sides, without the choices that it offers."""
    expressions = _expressions(question)
    chooses = _CHOOSES.search(question) is not None
    is_listed = [i > 0 and chooses and _joins_items(x.before) for i, x in enumerate(expressions)]
    asked = set[Form]()
    offered = set[Form]()
    for i, expression in enumerate(expressions):
        is_choice = any(is_listed[i : i + 2]) or _follows_label(expression.before)
        forms = offered if is_choice else asked
        forms |= {*expression.sides, _joined(expression.sides)}
        if expression.text.endswith("!"):  # which may end the sentence
            forms |= {side for x in _expressions(expression.text[:-1]) for side in x.sides}
    return frozenset(asked - offered)


def _joins_items(text: str) -> bool:
    is_in_sentence = not re.search(r"[.?!:]", text)
    return is_in_sentence and bool(_BETWEEN_ITEMS.fullmatch(text) and _SEPARATOR.search(text))


def _follows_label(text: str) -> bool:
    return re.search(r"§[^\w.?!]{0,20}$", text[-30:]) is not None


def _is_value(text: str) -> bool:
    """Whether a text is a decimal number, or a fraction that cannot be reduced."""
    value = number(text)
    if value is None or not re.search(r"/|frac", text):
        return value is not None
    return value.denominator == int(re.findall(r"\d+", text)[-1]) > 1


def _is_conversion(question: str, reference: str, value: str) -> bool:
    is_fraction = [re.search(r"/|frac", text) is not None for text in (reference, value)]
    if number(reference) is None or is_fraction[0] == is_fraction[1]:
        return False
    return re.findall(r"\d", question) == re.findall(r"\d", value)


def _has_operation(form: Form) -> bool:
    return len(form) > 1 or len(form[0]) > 2


def _joined(sides: Sequence[Form]) -> Form:
    """The form of a whole equation or inequality."""
    return tuple(term for side in sides for term in (("=",), *side))[1:]


# Splitting a text into expressions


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
    """The tokens of each expression."""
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
    # A letter before a number or a word is itself a word, as in "y 3 + 9".
    is_factor = re.search(r"[=<>_+*/^({-] ?$|[\d)}]$", before) or re.match(r" ?[=<>_+*/^-]", after)
    return bool(is_factor) or (len(text) == 1 and not re.match(r" \d| \w\w|:", after))


def _sides(tokens: Sequence[str]) -> list[list[str]]:
    sides: list[list[str]] = [[]]
    for token in tokens:
        if token in _RELATIONS:
            sides.append([])
        elif len(token) > 1 and token[0] == "}":  # between the arguments of \frac
            sides[-1] += "}/{"
        elif token != r"\frac":
            sides[-1] += token if token.isalpha() else [token]
    return sides


def _form(tokens: Sequence[str]) -> Form:
    """The form of one side. A sum in brackets is a single factor, unless it is the whole side."""
    sums: dict[str, Form] = {}  # by the token that stands for it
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
    """The terms in a fixed order. Terms of 0 and factors of 1 are left out if work remains."""
    text = " ".join(tokens)
    terms = tuple(term for term in _split_terms(_NEUTRAL.sub("", text)) if term[1:] != ("0",))
    has_work = terms and (_has_operation(terms) or "#" in terms[0][1])
    return terms if has_work else _split_terms(text)


def _split_terms(text: str) -> Form:
    terms = []
    for sign, body in re.findall(r"([-+]?)([^-+]+)", text):
        factors = body.replace("*", " ").split()
        if all(factor[0] not in "\\/^_!|" for factor in factors):
            factors.sort()
        if factors:
            terms.append((sign or "+", *factors))
    return tuple(sorted(terms))
