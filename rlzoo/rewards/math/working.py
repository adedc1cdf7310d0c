r"""Finds the result in a box that also holds the working, as in `2x=12 \Rightarrow x=6`.

For such a box, math-verify falls back on any number that it can parse, which may be one of two
guesses, or the 2 of `2\sqrt{3}`. So it gets only the last value, whole, and only if the working
leads to it.
"""

import re
from typing import NamedTuple

from rlzoo.rewards.math.extraction import INCORRECT, NEGATION, PROSE
from rlzoo.rewards.math.languages import in_english
from rlzoo.rewards.math.spelling import number
from rlzoo.rewards.math.text_commands import unwrap_text
from rlzoo.rewards.math.units import changes_number

# Matches words that offer a value as one of several guesses.
DOUBT = re.compile(
    r"\b(?:maybe|perhaps|possibly|probably|alternative(?:ly)?|might|guess|unsure"
    r"|(?:could|may|also) be)\b",
    re.IGNORECASE,
)
IMPLIES = r"\\(?:Rightarrow|Longrightarrow|implies|therefore|iff|Leftrightarrow)|[⇒⟹∴]"
_IF = re.compile(r"\bif\b", re.IGNORECASE)
_OR = re.compile(r"\b(?:or|else|otherwise|lor|vee)\b", re.IGNORECASE)
# Matches words that add a value to earlier ones.
_ADDS = re.compile(r"\b(?:(?:an)?other|also|as well|and then|likely|can be)\b", re.IGNORECASE)
_CONCLUDES = re.compile(
    r"\b(?:so|thus|hence|therefore|then|implies|gives|giving|yields|get|answer)\b", re.IGNORECASE
)
_STATES = re.compile(r"(?:\b(?:is|are|was|were|be|equals)\b|:)\s*(?:exactly|equal to)?\s*$")
# Matches words after which an equation is a condition or a remark, and not the result.
_ASIDE = re.compile(r"\b(?:if|when|where|unless|at|for|with|since|because|check)\W*$", re.I)
# Matches words after which a number is only a part of the result.
_QUALIFIES = re.compile(
    r"\b(?:and|than|least|most|(?:multiple|root|power|half|square)s? of|over|under|above|below"
    r"|exceeds?|except|but|times|twice|half|plus|minus|negative|mod|modulo|if|when)\W*$",
    re.IGNORECASE,
)
_DENIES = re.compile(rf"{INCORRECT}|{NEGATION}(?: +\w+){{0,3}} *$", re.IGNORECASE)
# Matches words after a value that reject it, limit it, or go on to another conclusion.
_WITHDRAWS = re.compile(
    rf"(?:^(?:\w+ ?)?|[.,;][^.,;]{{0,80}}){NEGATION}|{INCORRECT}|^(?:times [a-z]|and)\b|\?"
    r"|^, ?[a-z]\W*$"
    r"|\b(?:if|unless|at least|at most|so|thus|hence|therefore|implies|answer is)\b",
    re.IGNORECASE,
)
# Matches a unit of one letter, which would look like a variable without its \text.
_SHORT_UNIT = re.compile(r"(?<=[\d}])[\\,~ ]{0,3}\\(?:text|mathrm)\{ ?[A-Zf-hl-t](?=\.? ?\})")
_OPERATION = re.compile(r"^[a-z]{2}$|[\w)}] ?[-+*/^!]|\\(?:cdot|times|div|[dt]?frac|d?binom|sqrt)")
_OPERAND = re.compile(r"\d+|\\[A-Za-z]+|[A-Z]+|[a-z]")
_INEQUALITY = re.compile(r"[<>≤≥≠]|\\(?:[lg]eq?(?:slant)?|[lg]t|neq?|not)(?![a-z])|(?<![\d)])!=")
_LAYOUT = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"\\\\(?:\[\w{1,6}\])?", "\n"),
        (r"\\(?:begin|end)\{(?:align|gather|split|array)[a-z*]{0,3}\}(?:\{[lcr]{1,9}\})?", " "),
        (IMPLIES, " implies "),
        (r"\\q?quad", " ; "),
        (r"\\[,;: ()\[\]]|\\?\$|[&~]", " "),
        (r"[^\S\n]+", " "),
        # A line that begins with an operator continues the one before it.
        (r"[\n;][ ;\n]{0,9}(?=[=+])", " "),
    )
]
# The group "gap" matches words and punctuation, which stand between formulas. A word includes its
# exponent, as in "units^2".
_TOKENS = re.compile(
    r"(?P<opening>[({\[])|(?P<closing>[)}\]])|\\[A-Za-z]+"
    r"|(?P<gap>[;\n]|,(?!\d{3}|\\!)|\.(?!\d)|(?<![\d}])(?<![\d}] ):|:(?! ?[\d\\])"
    r"|(?P<word>[^\W\d_]{2,})(?: ?\^\{?\d\}?)?)"
)


class Formula(NamedTuple):
    """A formula with a number or a LaTeX command."""

    before: str  # the text since the previous formula
    sides: list[str]  # the formula, split at its equals signs
    end: int  # the position after the formula


def result_of_working(box: str, with_name: bool = False) -> str | None:
    """Returns the value to which the steps or the sentence in a box lead.

    The result is None for a plain answer, a list, several guesses, or a value with a condition.

    Args:
        with_name: whether the first side of the last equation is kept, as in `x = 6`.
    """
    if box.count("=") < 2 and not re.search(r"[A-Za-z]{2}[ ,:]|\\[A-Zit]|[⇒⟹∴]", box):
        return None
    text = unwrap_text(_SHORT_UNIT.sub(r"\\text{ units", in_english(box)))
    for pattern, replacement in _LAYOUT:
        text = pattern.sub(replacement, text)
    formulas = _find_formulas(text)
    if not formulas or _is_hedged(text, formulas):
        return None
    last = formulas[-1]
    after = text[last.end :]
    if not _is_result(formulas, after) or _is_qualified(formulas, after):
        return None
    name = f"{last.sides[0]} = " if with_name and len(last.sides) > 1 else ""
    unit = r"\%" if re.match(r"per ?cent", after) else ""
    return f"{name}{last.sides[-1]}{unit}"


def _find_formulas(text: str) -> list[Formula]:
    """Splits a text at the words and punctuation outside of brackets."""
    formulas: list[Formula] = []
    start = 0
    depth = 0
    for token in _TOKENS.finditer(f"{text}\n"):
        depth = max(0, depth + bool(token["opening"]) - bool(token["closing"]))
        if depth or not token["gap"] or (token["word"] and not _is_word(token["word"])):
            continue
        formula = text[start : token.start()]
        if re.search(r"[\d=π]|\\[A-Za-z]", formula):
            before = text[formulas[-1].end if formulas else 0 : start]
            sides = [side.strip() for side in formula.split("=")]
            formulas.append(Formula(before, sides, token.start()))
        start = token.end()
    return [] if depth else formulas


def _is_word(letters: str) -> bool:
    """Tells words from products and names of points, such as `xy` and `ABC`."""
    return letters in ("and", "or", "no") or bool(PROSE.match(letters) and not letters.isupper())


def _is_hedged(text: str, formulas: list[Formula]) -> bool:
    """Returns whether the working offers another result beside its last one."""
    *earlier, last = formulas
    after = text[last.end :]
    last_sentence = re.split(r"\.\s|(?<=[a-z]{3}) ?\n", text[: last.end])[-1]
    if _OR.search(f"{last.before} {last_sentence} {after}"):
        return True
    if DOUBT.search(" ".join([*(x.before for x in formulas[-2:]), last_sentence, after])):
        return True
    if earlier and _ADDS.search(_last_clause(last.before)):
        return True
    # Each case has its own value: "if n is even, then 7; if n is odd, then 6".
    if len(_IF.findall(text)) > 1 and _IF.search(last_sentence):
        return True
    if earlier and _are_parallel(earlier[-1], last):
        return True
    return any(_contradicts(formula, last) for formula in earlier)


def _contradicts(formula: Formula, last: Formula) -> bool:
    """Returns whether two formulas make one claim for different values: `x = 3, so x = 5`."""
    value = number(formula.sides[-1])
    if formula.sides[-1] == last.sides[-1] or (
        value is not None and value == number(last.sides[-1])
    ):
        return False
    has_same_claim = bool(_claim(last)) and _claim(formula) == _claim(last)
    if len(formula.sides) == 1 or len(last.sides) == 1:
        return has_same_claim
    # A value after "if" or "for" is only tried.
    is_tried = _ASIDE.search(formula.before)
    has_same_name = formula.sides[0] == last.sides[0] != "" and not is_tried
    return value is not None and (has_same_claim or has_same_name)


def _are_parallel(formula: Formula, last: Formula) -> bool:
    """Returns whether two values are items of a list, whose labels differ in one word or index.

    Examples are "the minimum is 2, the maximum is 6" and `x_1 = 1 + 1 = 2, x_2 = 1 + 5 = 6`.
    """
    if formula.sides[-1] == last.sides[-1]:
        return False
    if len(last.sides) > 1:
        names = [re.fullmatch(r"(\w)_\{?\d\}?", x.sides[0]) for x in (formula, last)]
        follows = _CONCLUDES.search(last.before) or formula.sides[0] in " ".join(last.sides[1:])
        return bool(names[0] and names[1] and names[0][1] == names[1][1] and not follows)
    first, second = (_last_clause(x.before).lower().split() for x in (formula, last))
    new_words = {*second} - {*first}
    has_same_form = len(first) == len(second) > 1 and len(new_words) <= 1
    return has_same_form and len(formula.sides) == 1 and not new_words & {"answer", "total"}


def _claim(formula: Formula) -> list[str]:
    """Returns the words that name a value, such as "so x" or "the answer is"; [] if none do."""
    clause = _last_clause(formula.before).lower()
    words = [word for word in clause.split() if word != "and"]
    if len(formula.sides) > 1:
        return [*words, formula.sides[0]]
    return words if len(words) > 1 and _STATES.search(clause) and "there" not in words else []


def _last_clause(text: str) -> str:
    return re.split(r"[.,;\n]", text.rstrip(" ,;\n"))[-1]


def _is_result(formulas: list[Formula], after: str) -> bool:
    """Returns whether the last formula follows from the others, and is not an item of a list."""
    *earlier, last = formulas
    if earlier and all(map(_is_bare_number, formulas)):
        return False
    if _CONCLUDES.search(last.before) or _is_restated(formulas):
        return True
    num_words = len(PROSE.findall(_last_clause(last.before)))
    if not earlier:
        is_introduced = num_words > 0 or _is_calculation(last)
        return is_introduced and len(PROSE.findall(f"{last.before} {after}")) > 1
    if _is_calculation(last):
        operands = {*_OPERAND.findall(" ".join(last.sides[:-1]))}
        uses_result = any({x.sides[0], x.sides[-1]} & operands for x in earlier if x.sides[1:])
        return uses_result or any(PROSE.search(x.before) for x in formulas)
    if _solves(last, earlier[-1]):
        return True
    if re.search(r"\band\b", last.before):
        return False
    if re.search(r"[.,;\n]", last.before):
        # Without a calculation, a short label begins the next item of a list: "width = 6".
        is_sentence = num_words > 2 or (num_words == 2 and len(last.sides) == 1)
        return is_sentence or (num_words > 0 and any(map(_is_calculation, earlier)))
    return bool(_STATES.search(last.before))


def _is_bare_number(formula: Formula) -> bool:
    return number("=".join(formula.sides)) is not None and len(PROSE.findall(formula.before)) < 2


def _is_calculation(formula: Formula) -> bool:
    first, *others = formula.sides
    return len(others) > 1 or bool(others and _OPERATION.search(first))


def _solves(formula: Formula, equation: Formula) -> bool:
    """Returns whether a formula gives an unknown of another, as `x = 6` does for `2x = 12`."""
    if len(formula.sides) < 2 or len(equation.sides) < 2 or equation.sides[0].isalpha():
        return False
    return formula.sides[0] in _OPERAND.findall(" ".join(equation.sides))


def _is_restated(formulas: list[Formula]) -> bool:
    """Returns whether a sentence repeats the result of the last equation before it."""
    *earlier, last = formulas
    results = [x.sides[-1] for x in earlier if len(x.sides) > 1]
    return results[-1:] == last.sides and bool(PROSE.search(last.before))


def _is_qualified(formulas: list[Formula], after: str) -> bool:
    """Returns whether the text around the last value changes or withdraws it."""
    last = formulas[-1]
    clause = _last_clause(last.before)
    if not last.sides[-1] or last.sides[-1][0] == "+" or _INEQUALITY.search("=".join(last.sides)):
        return True
    if changes_number(after.split()[:1]) or _WITHDRAWS.search(after) or _DENIES.search(clause):
        return True
    if re.match(r"\w+ than\b", after) and not _is_restated(formulas):
        return True
    if len(last.sides) > 1:
        return bool(_ASIDE.search(clause))
    # A list may begin with a variable: "the values are n, 6".
    if re.search(r"\b[a-z] ?, ?$", last.before):
        return True
    if _STATES.search(clause):
        return False
    # "It rises by 6" gives the result only if a calculation has led to 6.
    is_unclear = re.search(rf"\b(?:(?<!total )of|to|by|from|for)\W*$|{NEGATION}", clause)
    return bool(_QUALIFIES.search(clause) or (is_unclear and not _is_restated(formulas)))
