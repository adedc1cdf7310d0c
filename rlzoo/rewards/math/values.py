"""Compares two answers as text or plain numbers, before they are parsed as expressions.

The tolerance of a row (`data.tolerance_column`) applies to integers, decimals and fractions, also
after `x =`, but not to expressions. `5 m` has a unit, but `5m` is a product, except in a response
whose reference answer is a number.
"""

import re
from collections.abc import Callable
from fractions import Fraction

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.extraction import NEGATION
from rlzoo.rewards.math.languages import ENGLISH_SCALES, comparable_word, in_digits
from rlzoo.rewards.math.options import choice_set, named_letters, split_question
from rlzoo.rewards.math.references import FOREIGN_TEXT
from rlzoo.rewards.math.spelling import FUNCTION_OF_DEGREES, finish, normalise, number, with_units
from rlzoo.rewards.math.text_commands import unwrap_text
from rlzoo.rewards.math.variables import mark_variables
from rlzoo.rewards.math.working import DOUBT, IMPLIES

# A function that compares a reference answer and an answer as mathematical expressions.
CompareExpressions = Callable[[str, str], Verdict]
# Two numbers are unequal if their relative difference exceeds this. math-verify rounds to six
# decimal places, so without this check 1e-7 would equal 2e-7.
TOLERANCE = 0.01
# Matches an answer that consists of words. `p - q` and `ab` are expressions, and do not match.
TEXT_ANSWER = re.compile(
    r"(?=.*[A-Za-z]{3})[A-Za-z][A-Za-z' -]{3,}|[A-Z]{3}|[A-Z][a-z]{2,} [A-Za-z0-9' -]+"
)
_BASE = re.compile(r"(?:[a-z] ?= ?)?(-?[0-9A-F.]+)_\{?(\d+)\}?")
_RELATION = re.compile(r"(?:[<>]=?|\\(?:[lg](?:eq?|t)|neq?)(?![a-z]))\s*")
_NOON = re.compile(r"(?<![A-Za-z\\])([ap])(?:m|\.\s?m)\b\.?", re.IGNORECASE)
_NOON_AT_END = re.compile(
    rf"(?<=\d)\s?(?:\s|\\text\{{\s*)(?:{_NOON.pattern})\s*\}}?$", re.IGNORECASE
)
_MODULUS = re.compile(
    r"\s*\(?(?:\\[pb]?mod|\bmod|\\(?:text|mathrm)\s*\{\s*mod\s*\})\s*\{?(\w+)\}?\s*\)?$"
)
_OPEN_ENDED = (
    re.compile(r"\bor (?:more|greater|higher|above|over)\b"),
    re.compile(r"\bor (?:less|fewer|lower|below|under)\b"),
)
# Rules out words after "million" or "dozen" that add to the value: "or more", "and a half".
_NOTHING_ADDED = r"(?!.{0,170}\bor\b|[ }]{0,3}(?:and\b|[-+] ))"
# Matches words such as "million" after the number that ends an answer.
SCALE = re.compile(
    rf"(?<=\d)[\s~\\,]*(?:\\(?:text\w*|mbox)\s*\{{\s*)?"
    rf"((?:(?:{'|'.join(ENGLISH_SCALES)})\b ?){{1,4}}){_NOTHING_ADDED}"
    r"[^{}\d]{0,80}(?:\{[^{}\d]{0,80})?\}?[\s.]{0,9}$"
)
_DOZENS = re.compile(
    r"(?:^|(?<==) ?)(\d{1,9})[\s~\\,]*(?:\\(?:text\w*|mbox)\s*\{\s*)?dozens?\b"
    rf"{_NOTHING_ADDED}[^{{}}\d]*\}}?[\s.]{{0,9}}$"
)
# Matches spaces that carry no meaning. Spaces between two words or two numbers are kept.
_SPACE = re.compile(r"(?<![A-Za-z0-9]) | (?![A-Za-z0-9])|(?<=[0-9]) (?=[A-Za-z])")
_LETTER = re.compile(r"\(?[A-J]\)?")
# Matches an option's label before its value, such as "(B) ". "A:B" is a ratio, and does not match.
LABEL = re.compile(
    r"(?:\\(?:text\w*|mbox|mathrm)\s*\{\s*)?\(?([A-J])(?:[).][.:]?|:(?! ?[A-Z]\b))\s*\}?\s*(?=\S)"
)
# Matches a number with a decimal comma, such as 1,22 and 1.234,5, but not 1,234.
_DECIMAL_COMMA = re.compile(
    r"(?!-?[1-9]\d{0,2}(?:,\d{3})+(?:\\%)?\Z)-?(?:\d+|[1-9]\d{0,2}(?:[. ]\d{3})+),\d+(?:\\%)?"
)
# Matches a number with commas between its thousands, such as 1,234.5.
THOUSANDS = re.compile(r"-?[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?")
# Matches the Indian grouping of digits, as in 1,00,000.
_INDIAN_GROUPS = re.compile(r"-?[1-9]\d?(?:,\d\d)+,\d{3}(?:\.\d+)?")
# Matches a word that begins another equation. In `v = at = 6`, the letters are a product.
_BETWEEN_EQUATIONS = re.compile(
    r"\b(?:when|if|for|with|where|also|else|otherwise|lor|vee|land|wedge)\b|\( ?or\b"
    r"|\b(?:at|OR)\b(?=[ }]{1,3}[\w\\])"
)
# Matches the text between the equals signs of `x = 3 x = 4` and `x = 3 \implies x = 4`.
_NUMBER_AND_NAME = re.compile(rf"-?[\d.]+(?: ?(?:\\mid|{IMPLIES}|so|thus|hence|then) ?| )(\w+)")
_APPROXIMATED_NAME = re.compile(r"^(?!\\not)(\\?[A-Za-z]+(?:_\{?\w+\}?)? ?)\\approx")
_GROUP = re.compile(r"[({\[][^(){}\[\]]*[)}\]]")


def compare_by_value(
    wanted: str, answer: str, question: str, compare: CompareExpressions
) -> Verdict:
    """Compares two normalized answers by value, ignoring any multiple-choice options.

    Both must be results of `with_units`.
    """
    wanted, answer = mark_variables(wanted, answer, question)
    for pair in _with_scales(wanted, answer):
        verdict = _compare_answers(*pair, compare)
        if verdict is Verdict.RIGHT:
            break
    return verdict


def _compare_answers(wanted: str, answer: str, compare: CompareExpressions) -> Verdict:
    """Grades an answer against the reference answer; both are normalized by `with_units`."""
    if tight(wanted) == tight(answer):
        return Verdict.RIGHT
    if _has_second_value(answer) and wanted.count("=") < 2 and not DOUBT.search(wanted):
        return Verdict.WRONG
    # In a formula, "am" is a product.
    if (
        _NOON.search(wanted)
        and _NOON.search(answer)
        and not re.search(r"[+^]|- ?[a-z]|frac", wanted)
    ):
        wanted, answer = _without_name(wanted, answer)
        return Verdict(_clock(wanted) == _clock(answer))
    wanted_letters = choice_set(wanted)
    letters = named_letters(answer)
    if wanted_letters and letters:
        return Verdict(wanted_letters == letters)
    wanted, answer = _without_modulus(wanted, answer)
    wanted, answer = _without_label(wanted, answer)
    wanted, answer = _without_name(wanted, answer)
    wanted = _NOON_AT_END.sub("", wanted)
    answer = _NOON_AT_END.sub("", answer)
    wanted = finish(wanted)
    answer = finish(answer, attached_units=number(THOUSANDS.sub("0", wanted)) is not None)
    return _compare_values(wanted, answer, compare)


def _has_second_value(answer: str) -> bool:
    """Returns whether an answer goes on to a guess or a condition, as in `x = 3 when y = 4`.

    Reading what follows the last "=", as math-verify does, would drop the first value.
    """
    parts = DOUBT.split(answer, maxsplit=1)
    if len(parts) > 1 and all(re.search(r"\d", part) for part in parts):
        return True
    first, *others = answer.split("=")
    # The same name gets a second value without a comma, as in `x = 3 x = 4`.
    names = (_NUMBER_AND_NAME.fullmatch(as_plain_text(side)) for side in others[:-1])
    if any(name and name[1] == first.strip() for name in names):
        return True
    if others and (value := re.search(rf"\d|{NEGATION}", outside_groups(unwrap_text(first)))):
        others.insert(0, value.string[value.end() :])
    return any(map(_BETWEEN_EQUATIONS.search, others[:-1]))


def _compare_values(wanted: str, answer: str, compare: CompareExpressions) -> Verdict:
    """Grades an answer against the reference, once units and names like "x =" are removed."""
    if wanted == answer or _are_same_bound(wanted, answer):
        return Verdict.RIGHT
    wanted = _as_number(wanted, answer)
    answer = _as_number(answer, wanted)
    verdict = _compare_numbers(wanted, answer)
    if verdict is not None:
        return verdict
    if wanted.lower() in ("yes", "no") and comparable_word(answer) == wanted.lower():
        return Verdict.RIGHT
    if TEXT_ANSWER.fullmatch(wanted) or FOREIGN_TEXT.fullmatch(wanted):
        return Verdict(comparable_word(tight(wanted)) == comparable_word(tight(answer)))
    if number(wanted.rstrip("\\%")) is not None and TEXT_ANSWER.fullmatch(answer):
        return Verdict.WRONG
    return Verdict.WRONG if _differ_in_text(wanted, answer) else compare(wanted, answer)


def _are_same_bound(wanted: str, answer: str) -> bool:
    """Returns whether both answers are the same bound, such as "5 or more".

    They may differ in the use of `\\text`, which math-verify may fail to parse.
    """
    if not any(bound.search(wanted) for bound in _OPEN_ENDED):
        return False
    return as_plain_text(wanted) == as_plain_text(answer)


def as_plain_text(answer: str) -> str:
    return " ".join(unwrap_text(answer).split())


def _as_number(text: str, other: str) -> str:
    """Rewrites `text` in English number notation, if the answer `other` is a single number.

    Then `3,5` becomes `3.5`. Otherwise it is a list, and stays unchanged.
    """
    if "," not in text and text.isascii():
        return text
    value = number(other.rstrip("\\%"))
    if value is None:
        return text
    if _INDIAN_GROUPS.fullmatch(text) or THOUSANDS.fullmatch(text.removesuffix(r"\%")):
        return text.replace(",", "")
    may_be_list = value.denominator == 1 and "." not in other and re.fullmatch(r"-?\d+,0", text)
    if _DECIMAL_COMMA.fullmatch(text) and not may_be_list:
        return re.sub(r"[. ]", "", text).replace(",", ".")
    return in_digits(text)


def bare_values(wanted: str, answer: str, question: str) -> list[tuple[str, str]]:
    """Removes the names and units of two answers, so that `number` can read them.

    Returns the (reference, answer) pairs to compare; see `_with_scales`.
    """
    answer = _APPROXIMATED_NAME.sub(r"\1=", with_units(answer))
    wanted, answer = mark_variables(wanted, answer, question)
    if _has_second_value(answer):
        return [(wanted, answer)]
    # If the question lists options, a label chooses one, however close its value is to another.
    if not split_question(question).options:
        wanted, answer = _without_label(wanted, answer)
    return [_bare_pair(*pair) for pair in _with_scales(wanted, answer)]


def _bare_pair(wanted: str, answer: str) -> tuple[str, str]:
    wanted, answer = _without_name(wanted, answer)
    name, _, wanted_value = wanted.partition("=")
    if wanted_value and tight(answer).startswith(tight(f"{name}=")):
        wanted = wanted_value
        answer = answer.partition("=")[2]
    wanted = _plain_number(wanted)
    answer = _plain_number(finish(answer.strip(), attached_units=True))
    return _as_number(wanted, answer), _as_number(answer, wanted)


def _plain_number(text: str) -> str:
    """Removes a number's percent sign and thousands separators.

    It also moves a minus sign to the front of a fraction.
    """
    text = normalise(text.strip()).rstrip("\\%")
    if THOUSANDS.fullmatch(text):
        return text.replace(",", "")
    return re.sub(r"^(\\[dtc]?frac\{)-", r"-\1", text)


def _compare_numbers(wanted: str, answer: str) -> Verdict | None:
    """Compares two plain numbers, and returns the verdict.

    It returns None for other answers, and for numbers so close that one may be the other one
    rounded.
    """
    wanted_value = number(wanted.rstrip("\\%"))
    value = number(answer.rstrip("\\%"))
    if wanted_value is None or value is None:
        return None
    # If only one answer has a percent sign, 28% equals both 28 and 0.28.
    if wanted.endswith("%") != answer.endswith("%"):
        values = wanted_value, value
        percent, plain = values if wanted.endswith("%") else reversed(values)
        return Verdict(any(_agree_when_rounded(plain, x) for x in (percent, percent / 100)))
    if wanted_value == value:
        return Verdict.RIGHT
    are_integers = wanted_value.denominator == value.denominator == 1
    return Verdict.WRONG if are_integers or not _are_close(wanted_value, value) else None


def _are_close(a: Fraction, b: Fraction) -> bool:
    return abs(a - b) <= Fraction(TOLERANCE) * max(abs(a), abs(b))


def _agree_when_rounded(a: Fraction, b: Fraction) -> bool:
    return round(a, 6) == round(b, 6) and _are_close(a, b)


def tight(text: str) -> str:
    """Normalizes spaces and LaTeX for comparison: dfrac becomes frac, x^{2} becomes x^2."""
    text = re.sub(r"\\[dtc]frac(?![a-z])", r"\\frac", _SPACE.sub("", text))
    return re.sub(r"([_^])\{(\w)\}", r"\1\2", text)


def _with_scales(wanted: str, answer: str) -> list[tuple[str, str]]:
    """Expands words such as "million"; returns the (reference, answer) pairs to compare.

    If only one answer has such a word, a pair without it is included, because a reference answer of
    5 may count millions.
    """

    def multiply(text: str) -> str:
        scale = SCALE.search(text)
        if scale is None:
            return text
        power = sum(ENGLISH_SCALES[word] for word in scale[1].split())
        return rf"{text[: scale.start()]} \cdot 10^{{{power}}}"

    wanted, answer = (
        _DOZENS.sub(lambda dozens: str(12 * int(dozens[1])), text) for text in (wanted, answer)
    )
    scaled = multiply(wanted), multiply(answer)
    if (scaled[0] == wanted) == (scaled[1] == answer):
        return [scaled]
    return [(SCALE.sub("", wanted), SCALE.sub("", answer)), scaled]


def _without_modulus(wanted: str, answer: str) -> tuple[str, str]:
    """Removes a final "mod n" from `answer`, and the same "mod n" from the reference answer.

    If the two moduli differ, both answers stay unchanged.
    """
    moduli = _MODULUS.search(wanted), _MODULUS.search(answer)
    if moduli[1] is None or (moduli[0] and moduli[0][1] != moduli[1][1]):
        return wanted, answer
    return wanted[: moduli[0].start()] if moduli[0] else wanted, answer[: moduli[1].start()]


def _without_label(wanted: str, answer: str) -> tuple[str, str]:
    """Removes an option's label, as in "(B) 12", if only one of the two answers has one.

    If the other answer is only a letter, the label stays, so that the letters can be compared.
    """
    labels = LABEL.match(wanted), LABEL.match(answer)
    if labels[0] and not labels[1]:
        return labels[0][1] if _LETTER.fullmatch(answer) else wanted[labels[0].end() :], answer
    if labels[1] and not labels[0] and not _LETTER.fullmatch(wanted):
        return wanted, answer[labels[1].end() :]
    return wanted, answer


def _without_name(wanted: str, answer: str) -> tuple[str, str]:
    """Removes a name such as "x =", if only one of the two answers has one."""
    if ("=" in wanted) == ("=" in answer):
        return wanted, answer
    name, _, value = wanted.rpartition("=")
    if value and _is_name(name) and not re.search(r"^\s*[-\d]|[-+*/^]", outside_groups(name)):
        # Remove only a plain name before "=", such as x. A reference answer such as 2x + z = 1 is
        # kept whole, so that the answer "1" does not match it.
        return value.strip(), answer
    name, _, value = answer.rpartition("=")
    return (wanted, value.strip()) if value and _is_name(name) else (wanted, answer)


def _is_name(text: str) -> bool:
    r"""Returns whether the text before "=" names one value: x, P(A \cap B), \angle ABC."""
    # Several values, as in "x = 1 or x = 2", have no single name.
    if re.search(r"\b(?:and|or)\b", text):
        return False
    text = THOUSANDS.sub("0", text)
    return not re.search(r"^\s*$|[(){}\[\],;]|[<>!\\]\s*$", outside_groups(text))


def outside_groups(text: str) -> str:
    """Replaces each pair of brackets, with its content, by a letter."""
    for _ in range(3):
        text = _GROUP.sub("g", text)
    return text


def _differ_in_text(wanted: str, answer: str) -> bool:
    """Returns whether two answers differ in a way that math-verify would ignore."""
    bases = _BASE.fullmatch(wanted), _BASE.fullmatch(answer)
    # Numbers in different bases are unequal, such as 101_2 and 101_3.
    if bases[0] and bases[1]:
        return bases[0][1].lstrip("0") != bases[1][1].lstrip("0") or bases[0][2] != bases[1][2]
    if (_RELATION.match(wanted) is None) != (_RELATION.match(answer) is None):
        # Only one answer starts with a comparison sign, as with "5" and "> 5".
        return True
    if "'" in (wanted[-1:], answer[-1:]) and wanted.count("'") != answer.count("'"):
        return True
    if bool(FUNCTION_OF_DEGREES.search(wanted)) != bool(FUNCTION_OF_DEGREES.search(answer)):
        return True
    # The answers also differ if only one is open-ended, as with "5" and "5 or more".
    return any(
        (bound.search(wanted) is None) != (bound.search(answer) is None) for bound in _OPEN_ENDED
    )


def _clock(text: str) -> str:
    text = _NOON.sub(r"\1m", unwrap_text(text))
    return re.sub(r"[} ]|\.0*(?!\d)|(?::00){1,2}(?!:)", "", text).lower().lstrip("0")
