"""Removes digits that must not be read as numbers: exponents of units and indices of names.

In a sentence, the last number of `24 cm^2`, `24 g of CO_2` and `24 for x_1` is 24. A symbol is kept
if it is the answer that the sentence states, as in "the gas is CO_2". The exponent of a variable or
a number is kept too.
"""

import re

from rlzoo.rewards.math.languages import ENGLISH_SCALES, IS
from rlzoo.rewards.math.text_commands import unwrap_text
from rlzoo.rewards.math.units import UNITS

# To decide whether a symbol is a unit or a variable, this many characters before it are read.
CONTEXT = 60
# A name such as CO_2 is replaced by this placeholder word, so that its digit is not read as a
# number. A quantity before the name, as in "24 g of CO_2", keeps its meaning.
NEUTRAL = "units"

_UNIT_WORDS = (
    "(?:kilo|centi|milli)?met(?:er|re)s?|inch(?:es)?|feet|foot|yards?|miles?|seconds?|units?"
)
_UNIT = rf"(?<![\\A-Za-z])(?:{_UNIT_WORDS}|{'|'.join(sorted(UNITS))})(?![A-Za-z])"
_POWER = (
    r"(?:\.? {0,2}(?:\^|\*\*) ?(?:[-−]?\d|\([-−]?\d\))|<sup>[-−]?\d</sup>|[23]| squared| cubed)"
    r"(?![A-Za-z0-9])"
)
_INDEX = r"(?:\d{1,2}| ?_(?:\d{1,2}|\{\d{1,2}\})(?: (?=[A-Z][a-z]?[ _]))?)"
_GAP = r"(?:[\s$~(){}]|\\[,;: ()]|\\[dt]?frac)"

# These rules normalize the notation of exponents and indices.
_LAYOUT = (
    (re.compile(r"([_^])\{([-−]?\d)\}(?!\d)"), r"\1\2"),  # m^{2} becomes m^2
    # m$^2$ becomes m^2.
    (re.compile(r"(?<=[A-Za-z]) ?(?:\$|\\\()(?:\{\})?([_^]-?\d)(?:\$|\\\))"), r"\1"),
    (re.compile(r"\\ce\{([^{}]{1,40})\}"), r"\1"),
)
_UNIT_WITH_POWER = re.compile(rf"({_UNIT}){_POWER}")
_NAME_WITH_INDEX = re.compile(
    rf"(?<![A-Za-z0-9_\\])(?:(?:(?:[A-Z][a-z]?|\([A-Za-z]{{2,4}}\)){_INDEX}?){{1,12}}+|[a-z]{_INDEX})"
    r"(?![A-Za-z0-9_]| ?(?:[-+/=^]|\*(?!\*)))"
)
_CHEMICAL = re.compile(r"[^A-Z]*[A-Z][^A-Z]*[A-Z].*|(?:[HNOFI]|Cl|Br)\D*[23]\D*")
_FORMULA = re.compile(r"\$([^$\n]{1,200})\$|\\\(([^\n]{1,200}?)\\\)")
_UNIT_SIGNS = re.compile(r"\\(?:cdot|[dt]?frac|[,;: ])|[/·{}~]")

# The next three patterns match what precedes a symbol: a value, a preposition, or "is".
_AFTER_VALUE = re.compile(
    rf"(?:[\dπ¼-¾]|\\pi|\b(?:per|in|square|cubic|{'|'.join(ENGLISH_SCALES)})\b)"
    rf"(?:{_GAP}|{_UNIT}(?: {{0,2}}\^-?\d|[²³])?(?: {{0,2}}(?:[/·⋅*]|\\cdot))?)*+\Z"
)
_AFTER_PREPOSITION = re.compile(rf"\b(?:of|for|in|at|per){_GAP}+\Z")
_AFTER_COPULA = re.compile(rf"(?:{IS}|[:=])(?:{_GAP}|\*)*\Z")


def without_symbol_digits(text: str) -> str:
    """Replaces `cm^2` by `cm`, and `CO_2` by a plain word. Other texts stay unchanged."""
    spelled = text
    for pattern, replacement in _LAYOUT:
        spelled = pattern.sub(replacement, spelled)
    spelled = unwrap_text(spelled)
    result = _UNIT_WITH_POWER.sub(_without_power, spelled)
    result = _NAME_WITH_INDEX.sub(_without_index, result)
    result = _FORMULA.sub(_as_plain_unit, result)
    return text if result == spelled else result


def _follows(context: re.Pattern[str], symbol: re.Match[str]) -> bool:
    return bool(context.search(symbol.string, max(0, symbol.start() - CONTEXT), symbol.start()))


def _without_power(symbol: re.Match[str]) -> str:
    """Turns `cm^2` into `cm`. A single letter counts as a unit only if it follows a value."""
    unit = symbol[1]
    may_be_variable = len(unit) == 1 or _follows(_AFTER_COPULA, symbol)
    return unit if not may_be_variable or _follows(_AFTER_VALUE, symbol) else symbol[0]


def _without_index(symbol: re.Match[str]) -> str:
    """Replaces a name such as `CO_2`, or the `x_1` in "for x_1", by the word "units".

    This applies to chemical formulas, and to subscripted names that follow a preposition.
    """
    name = symbol[0]
    if not re.search(r"\d", name) or _follows(_AFTER_COPULA, symbol):
        return name
    return NEUTRAL if _CHEMICAL.fullmatch(name) or _follows(_AFTER_PREPOSITION, symbol) else name


def _as_plain_unit(formula: re.Match[str]) -> str:
    """Removes the LaTeX dollar signs around a unit, so that it is not mistaken for an answer."""
    words = _UNIT_SIGNS.sub(" ", formula[1] or formula[2]).split()
    is_unit = all(re.fullmatch(_UNIT, word) for word in words)
    if words == [NEUTRAL] or (words and is_unit and _follows(_AFTER_VALUE, formula)):
        return f" {'/'.join(words)}"
    return formula[0]
