r"""Decides whether a bare letter after a value is a variable or a unit, as the h in `2\pi h`.

It is a unit if the question or one of the two answers uses it as one. Otherwise it is a variable if
the question has that variable. Outside of multiple choice, it also is one after a value that is not
a plain number, where only m can still mean metres. Two answers that end in different letters keep
both. The mu in `2\mu g` is the prefix micro unless the question has it only as a variable.
"""

import re
from functools import lru_cache
from typing import NamedTuple

from rlzoo.rewards.math.options import split_question
from rlzoo.rewards.math.text_commands import TEXT, unwrap_text
from rlzoo.rewards.math.units import UNITS, without_units

_POWER = r"(?: ?\^ ?\{?-?\d\}?)?"
# Matches the letters that end a value, such as those of `2 h`, `3 m^2`, `2 m g` and `2 L/g`.
_SUFFIX = re.compile(
    rf"(?:(?<=[\d)}}])|(?<=\\pi\b)) ?((?:[A-Za-z]{_POWER}[ /]?){{1,3}}?)"
    rf"(?=$|[,;]| (?:and|or)\b|{TEXT}\{{)"
)
_LETTER = re.compile(r"(?<![A-Za-z\\'’.])[A-Za-z](?![A-Za-z])")
_FORMULA = re.compile(r"\$\$?[^$]{1,500}\$\$?|\\\(.{1,500}?\\\)|\\\[.{1,500}?\\\]", re.DOTALL)
_IN_TEXT = re.compile(rf"{TEXT}\{{([^{{}}]{{1,30}})\}}")
# Matches the unit in "5 m/s" and "in m". In "2m + 1" the letter is a variable.
_PLAIN_UNIT = re.compile(
    r"(?:\d ?|\bin |\bper |°)([A-Za-z]{1,3}(?:/[A-Za-z]{1,3})?)\b(?! ?[-+=*<>])"
)
_ARTICLE = re.compile(r"\bA(?= [a-z\d])")
_UNIT_NAMES = {
    "m": r"(?<!para)met(?:er|re)s?\b|\b[ck]m\b|米",
    "g": r"\b(?:kilo)?grams?\b|\bkg\b",
    "s": r"\bseconds\b",
    "h": r"\bhours?\b",
    "L": r"\blit(?:er|re)s?\b",
    "N": r"\bnewtons\b|\bforce\b",
    "J": r"\bjoules?\b|\benergy\b",
    "W": r"\bwatts?\b",
    "V": r"\bvolt",
    "A": r"\bamp(?:ere)?s?\b|\bcurrent\b",
    "K": r"\bkelvin\b|\btemperature\b",
}
# Matches what makes a value more than a plain number: pi, a root, or a sum.
_IS_EXPRESSION = re.compile(r"\\pi|\\sqrt|[\d})] ?[-+]")
# Matches mu, and captures what follows it: a word, an index or an equals sign.
_MU = re.compile(r"(?:\\mu(?![a-z])|[μµ])[ $~\\,)]{0,9}([A-Za-zΩ]+|[_₀=]|)")
_MU_AFTER_VALUE = re.compile(r"(?<=[\d)}]) ?(?=\\mu(?![a-z]) ?[A-Za-z])")


class Letters(NamedTuple):
    variables: frozenset[str]
    units: frozenset[str]


def mark_variables(wanted: str, answer: str, question: str) -> tuple[str, str]:
    r"""Writes `\cdot` before variables that would be removed as units, in both answers.

    Args:
        wanted, answer: results of `with_units`.
    """
    if r"\mu" in wanted + answer and _is_mu_a_variable(f"{wanted} {answer}", question):
        wanted, answer = (_MU_AFTER_VALUE.sub(r" \\cdot ", x) for x in (wanted, answer))
    pair = wanted, answer
    suffixes = [_removed_letters(text) for text in pair]
    if not any(suffixes):
        return pair
    has_expression = any(map(_IS_EXPRESSION.search, pair))
    if suffixes[0] == suffixes[1] and not has_expression:
        return pair
    variables, units = question_letters(question)
    units |= {*_LETTER.findall(" ".join(_IN_TEXT.findall(f"{wanted} {answer}")))}
    units |= _named_units(f"{wanted} {answer}")
    if has_expression and not split_question(question).options:
        variables |= {x[0] for x in suffixes if len(re.findall("[A-Za-z]", x)) == 1} - {"m"}
    variables -= units
    if all(len(x) == 1 for x in suffixes) and suffixes[0].lower() != suffixes[1].lower():
        variables |= {*suffixes}

    def mark(suffix: re.Match[str]) -> str:
        is_product = variables.issuperset(re.findall("[A-Za-z]", suffix[1]))
        return rf" \cdot {suffix[1]}" if is_product else suffix[0]

    return (
        _SUFFIX.sub(mark, wanted) if suffixes[0] else wanted,
        _SUFFIX.sub(mark, answer) if suffixes[1] else answer,
    )


def _is_mu_a_variable(answers: str, question: str) -> bool:
    """Returns whether the question has mu, but never with a unit, an index or a value."""
    stem, _ = split_question(question)
    if "micro" in stem or re.search(TEXT, answers):
        return False
    followers = _MU.findall(unwrap_text(stem))
    is_other = (f"μ{x}" in UNITS or x in ("Omega", "_", "₀", "=") for x in followers)
    return bool(followers) and not any(is_other)


def _removed_letters(answer: str) -> str:
    """Returns the bare letters that `without_units` would take from an answer, or ""."""
    suffix = _SUFFIX.search(answer)
    if suffix is None:
        return ""
    values = answer, answer.rpartition("=")[2].strip()
    return suffix[1].strip() if any(without_units(x, attached=True) != x for x in values) else ""


# Cached, because the responses of a group share their question.
@lru_cache(maxsize=1024)
def question_letters(question: str) -> Letters:
    """Returns the letters that stand alone in a question, and those that it uses as units."""
    stem, options = split_question(question)
    text = " ; ".join([stem, *options.values()])
    prose = _FORMULA.sub(" ; ", text)
    unit_texts = " ".join([*_IN_TEXT.findall(text), *_PLAIN_UNIT.findall(prose)])
    units = {*_LETTER.findall(unit_texts), *_named_units(text)}
    # The options are left out, because a letter is as ambiguous there as in an answer.
    formulas = " ; ".join(_FORMULA.findall(stem))
    words = _ARTICLE.sub("", _FORMULA.sub(" ; ", stem))
    variables = _LETTER.findall(f"{formulas} ; {words}")
    return Letters(frozenset(variables), frozenset(units))


def _named_units(text: str) -> set[str]:
    return {unit for unit, names in _UNIT_NAMES.items() if re.search(names, text, re.IGNORECASE)}
