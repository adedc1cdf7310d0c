r"""Removes the unit after a number, as in `5 km/h` and `14 loaves of bread`.

The letters in `\pi r^2 h` and `3+4t` are kept as variables. `variables.py` decides on the h in
`2\pi h`.
"""

import re
from collections.abc import Sequence
from itertools import dropwhile, pairwise

from rlzoo.rewards.math.languages import FOREIGN
from rlzoo.rewards.math.text_commands import TEXT, WRAPPED, unwrap_text

_PREFIXES = ("", *"Y Z E P T G M k h da d c m n p f u μ".split())
_SI = "m g s A K mol N J W V Pa Hz C F H T L l Wb lm lx Bq Gy Sv eV Ω bar cal Wh".split()
_EVERYDAY = (
    "h hr hrs min mins sec secs in ft yd mi lb lbs oz gal pt mph kph kmh kmph rpm cc cu sq ha atm"
    " kwh deg rad kB KB MB GB TB st nd rd th per tsp pcs yds yrs"
).split()
# "pm" is excluded: "3 pm" is a time of day.
UNITS = frozenset([prefix + unit for prefix in _PREFIXES for unit in _SI] + _EVERYDAY) - {"pm"}
_METRES = re.compile(r"m(?:/s)?(?:\^\{?[23]\}?)?")  # matches units such as m^2 and m/s^2
# These units are recognized even without a space after the number, as in 5km. Other units normally
# need a space, because 2nm and 3mg may be products of variables.
_ATTACHED = frozenset(
    "km cm mm kg mL ml ft lb lbs hr hrs min sec mph Hz kHz MHz GHz kJ kW MW kN eV kV MB GB".split()
)

# Words that change the value of a number: "5 if n is even", "7 dozen", "3 more than x", "1 to 2".
_QUALIFIERS = frozenset(
    "if when where unless except for and or not is are than to through until plus minus mod modulo"
    " remainder squared cubed factorial dozen dozens score hundred thousand million billion"
    " trillion half halves thirds fourths fifths with otherwise else while but over am pm".split()
)
_IN_SENTENCES = _QUALIFIERS - frozenset("for and is are not with while but where over".split())
# In a sentence, these words change a number only if they lead to another value, as in "18 to 20",
# and not in "18 minutes to walk to school".
_CONNECTIVES = frozenset("to through until than if when".split())
# Matches a word that is a value: it has a digit, or is a formula or a variable.
_OTHER_VALUE = re.compile(r"[\d$\\=]|^[b-hj-z]$")
# After several numbers, these words are not units but change the meaning, as in "3 and 3 more".
_COMPARISONS = frozenset("more less fewer extra additional".split())
_FUNCTIONS = frozenset(
    "sin cos tan cot sec csc log exp sqrt max min mod det infinity frac theta alpha beta".split()
)
_VARIABLES = frozenset("abcduvwxyz")
# English words that would otherwise be mistaken for products of variables, such as b*a*d.
_WORDS = frozenset(
    "act acts ads amp amps ant ants any apt apts art arts bad baud bay bud buy cab cub cud dab day"
    " dub wad wavy wax way yaw".split()
)
# Short words that link the words of a phrase, as in "loaves of bread".
_LINKS = frozenset("a an as at by in my of on up".split())
# With one of these words, a phrase is a bound or a calculation: "5 at most", "3 out of four".
_ARITHMETIC = frozenset(
    "least most minimum maximum best worst divided multiplied increased decreased reduced out pi"
    " phi rho chi zero one two three four five six seven eight nine ten eleven twelve thirteen"
    " fourteen fifteen sixteen seventeen eighteen nineteen twenty thirty forty fifty sixty seventy"
    " eighty ninety quarters tenths hundredths hundreds thousands millions billions".split()
)
# Before one of these words, a letter is a unit and not a variable: "5 g of salt", "5 m long".
_AFTER_UNIT = frozenset("of long wide high tall deep thick away".split())
# Matches the letters that belong to a word in "T-shirts" and "children's books".
_AFFIX = re.compile(r"\b[A-Za-z]-(?=[a-z]{4})|(?<=[a-z]{3})'s\b")

# Matches a number in any notation, optionally after "x = ". The match ends at the first letter that
# is not part of a LaTeX command.
_VALUE = re.compile(
    r"(?:[^=<>\d]{1,60}=\s*)?"
    r"(?:[-+\d.,/*^(){}\[\] ]|\\(?:[dtc]?frac|sqrt|pi|cdot|times|pm|approx)(?![a-zA-Z])|\\%"
    # A single bare letter after a number such as 3e6 stays, since it may be a variable.
    r"|(?<=\d)[eE](?=[-+]?\d++(?! ?[A-Za-z]$))|\\overline(?=\{\d))+"
)
_UNFINISHED = re.compile(r"(?:\\cdot|\\times|\\pm|[-+*^])\s*$")
_UNIT_FRACTION = re.compile(
    rf"\\[dt]?frac\s?\{{\s?{TEXT}\{{([^{{}}\d]*)\}}\s?\}}\s?\{{\s?{TEXT}\{{([^{{}}\d]*)\}}\s?\}}"
)
_POWER = r"(?:\s?\^\s?\{?\s?-?\d\s?\}?|[23](?!\d))?"
_TOKENS = re.compile(rf"\\?([A-Za-zμΩ{FOREIGN}]+){_POWER}|([^\sA-Za-z])")
_COMMAND = re.compile(r"\\(?!cdot|times|Omega)[A-Za-z]")
_PRODUCT_SIGNS = frozenset(["cdot", "times"])
_SEPARATORS = re.compile(
    rf"\s*(?:(?<!\d),|,(?!\d{{3}}(?!\d))|;|{TEXT}\{{\s*(?:and|or)\s*\}}|\b(?:and|or)\b)\s*"
)


def without_units(answer: str, attached: bool = False) -> str:
    """Removes the units after one or several numbers. Any other answer is returned unchanged.

    Args:
        attached: whether a one-letter unit directly after the number is removed too. 5m is five
            metres where a number is expected, and a product otherwise.
    """
    answer = _UNIT_FRACTION.sub(r"\\text{\1/\2}", answer)
    if (value := _number_before_unit(answer, attached)) is not None:
        return value
    if len(answer) > 500:
        return answer
    parts = [part.strip() for part in _SEPARATORS.split(unwrap_text(answer)) if part.strip()]
    if len(parts) > 1:
        values = [_number_before_unit(part, attached, several=True) or "" for part in parts]
        if values != parts and all(re.search(r"\d", value) for value in values):
            return ", ".join(re.sub(r"(?<=\d),(?=\d{3})", "", value) for value in values)
    return answer


def changes_number(words: Sequence[str], several: bool = False) -> bool:
    """Returns whether the words after a number change its meaning, as in `5 or more`.

    Other examples are `12 feet 3` and `7 dozen`.

    Args:
        words: the rest of the sentence. Only its first two words can change the number.
        several: whether the words follow several numbers, as in `3 and 3 more`.
    """
    words = [word.strip(".,;:!?*").lower() for word in words]
    if words and len(words[0]) > 2 and _is_product(words[0]):
        return True  # The word is a product of variables, as in "3 abc".
    qualifiers = _IN_SENTENCES | _COMPARISONS if several else _IN_SENTENCES
    if _is_prose(words):
        qualifiers -= _CONNECTIVES
    has_number = any(word.replace(".", "").isdigit() for word in words[1:2])
    return has_number or not qualifiers.isdisjoint(words[:2])


def _is_prose(words: Sequence[str]) -> bool:
    """Returns whether the first connective is followed by words, none of which is a value."""
    clause = [*dropwhile(lambda word: word not in _CONNECTIVES, words)][1:]
    return bool(clause) and not any(map(_OTHER_VALUE.search, clause))


def _number_before_unit(answer: str, attached: bool, several: bool = False) -> str | None:
    """Returns the number if an answer is only a number with an optional unit, or else None."""
    value = _VALUE.match(answer)
    if value is None or not re.search(r"\d|\\pi", value[0]):
        return None
    number = value[0]
    rest = answer[value.end() :]
    while number[-1:] in ("(", "[", " ", "/") and rest:
        rest = number[-1] + rest
        number = number[:-1]
    if not rest.strip():
        return number.rstrip()
    if _UNFINISHED.search(number):
        # A letter after an operator, as in 6 \cdot m, is a variable and not a unit.
        return None
    attached = attached and (number[-1].isdigit() or not rest[0].isalpha())
    return number.rstrip() if _is_unit(rest, attached, several) else None


def _is_unit(text: str, attached: bool, several: bool) -> bool:
    r"""Returns whether the text after a number is a unit.

    Examples are `km/h`, `\text{ m}^2`, ` (cm)` and ` years old`.
    """
    unwrapped = re.sub(r"\\mu\s*", "μ", unwrap_text(text)).replace(r"μ\Omega", "μΩ")
    # Read "5 dollars an hour" as dollars/hour.
    unwrapped = re.sub(r"(?<=[a-z]{2}) an? (?=[a-z]{2})", "/", unwrapped)
    # Read "M&Ms" as one abbreviation.
    unwrapped = re.sub(r"(?<=[A-Z])\\?&(?=[A-Z])", "", unwrapped)
    if _COMMAND.search(unwrapped):
        return False
    if unwrapped.strip() == "times":
        return True  # No factor follows, so the word counts repetitions.
    tokens = [word or sign for word, sign in _TOKENS.findall(unwrapped)]
    words = [token for token in tokens if token[0].isalpha() and token not in _PRODUCT_SIGNS]
    lower = {word.lower() for word in words}
    # Without a unit after it, μ is a variable and not the prefix micro.
    if not words or "μ" in words or lower & _QUALIFIERS or (several and lower & _COMPARISONS):
        return False
    if not all(t in words or t in _PRODUCT_SIGNS or t in "/*()[].'-~" for t in tokens):
        return False
    outside = re.sub(r"\\(?:cdot|times|Omega|mu)(?![a-z])", "", WRAPPED.sub("", text))
    if not re.search(r"[A-Za-z]", outside):
        # It is a unit, since each letter is either non-Latin or inside \text{...}.
        return True
    if text[0].isalpha() and words[0] not in _ATTACHED:
        return attached and ((len(text) == 1 and text in UNITS) or bool(_METRES.fullmatch(text)))
    if len(words[0]) >= 3 and not any(_may_be_product(word) for word in words):
        return not lower & _FUNCTIONS  # ordinary words, such as "apples" or "years old"
    if _is_phrase(unwrapped):
        return True
    if not all(word in UNITS or (len(word) > 3 and not _is_product(word)) for word in words):
        return False
    # The letters in `m g` may be variables. Those in `N \cdot m`, m/s and m s^{-2} are units.
    has_negative_power = re.search(r"\^\s?\{?\s?-", text)
    return bool(attached or has_negative_power) or not any(
        a in words and _may_be_product(a) and b in words for a, b in pairwise(tokens)
    )


def _is_phrase(text: str) -> bool:
    """Returns whether a text has a clear word and no variable, as `kg of rice` and `TVs` do."""
    text = _AFFIX.sub("", text).strip()
    words = [word for word, _ in _TOKENS.findall(text) if word]
    if not (_ARITHMETIC | _FUNCTIONS - UNITS).isdisjoint(word.lower() for word in words):
        return False
    is_label = text.startswith("(") and text.endswith(")")
    has_clear_word = False
    for word, following in pairwise([*words, ""]):
        if (word in _LINKS and following) or (word in UNITS and following in _AFTER_UNIT):
            continue
        is_abbreviation = re.fullmatch(r"[A-Z]{2,}s", word) is not None
        if len(word) == 1 or (_is_product(word.lower()) and not is_abbreviation):
            return False
        if is_label or is_abbreviation or not _may_be_product(word):
            has_clear_word = True
        elif len(word) == 2 and word.islower():
            return False  # Two letters, as in "2 kx metres", are more likely a product than a word.
    return has_clear_word


def _may_be_product(word: str) -> bool:
    """Returns whether a word may be a product of variables, such as m, mg, xyz or bac."""
    if word in UNITS and word not in ("mg", "ms"):
        return len(word) == 1
    return word.isascii() and (
        len(word) < 3 or _is_product(word) or not re.search(r"[aeiouy]", word[:-1])
    )


def _is_product(word: str) -> bool:
    """Returns whether letters are a product of variables and not a word: abc, bac, uvx, amn."""
    if word in _WORDS or len({*word}) < len(word):
        return False
    is_ascending = re.fullmatch(r"[au][^aeiou]+", word) is not None and list(word) == sorted(word)
    return {*word} <= _VARIABLES or word in "abcdefghijklmnopqrstuvwxyz" or is_ascending
