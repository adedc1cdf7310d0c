"""Normalizes the notation of answers, before they are compared as text and parsed.

For example, `\\tfrac12`, full-width digits, `28 percent` and `1.5e-5` become what math-verify reads
as `\\frac12`, digits, `28\\%` and `1.5 \\cdot 10^{-5}`. Units and currency signs are removed, not
converted.
"""

import re
import unicodedata
from collections.abc import Callable
from fractions import Fraction

from rlzoo.rewards.math.languages import in_english
from rlzoo.rewards.math.text_commands import TEXT
from rlzoo.rewards.math.units import UNITS, changes_number, without_units

_SUPERSCRIPTS = dict(zip("⁰¹²³⁴⁵⁶⁷⁸⁹⁻⁺ⁿ", "0123456789-+n", strict=True))
_SUBSCRIPTS = dict(zip("₀₁₂₃₄₅₆₇₈₉ₙ", "0123456789n", strict=True))
_NAMES = "times cdot cdot infty le ge ne approx cup cap emptyset pm in".split()
_SIGNS = str.maketrans(
    {
        **dict.fromkeys("−–—―‒‐‑﹣－➖", "-"),
        **dict.fromkeys("‘’′`", "'"),
        **dict.fromkeys("“”", '"'),
        **dict.fromkeys("£€¥₹₽₩¢", ""),
        **dict.fromkeys("°º˚", r"^\circ "),
        **dict.fromkeys("⟨〈", r"\langle "),
        **dict.fromkeys("⟩〉", r"\rangle "),
        **dict.fromkeys("⁄÷", "/"),
        **{sign: rf"\{name} " for sign, name in zip("×·⋅∞≤≥≠≈∪∩∅±∈", _NAMES, strict=True)},
    }
)
_GREEK = "alpha beta gamma delta epsilon theta lambda mu pi rho sigma tau phi psi omega".split()
_GREEK_SIGNS = str.maketrans(
    {sign: rf"\{name} " for sign, name in zip("αβγδεθλμπρστφψω", _GREEK, strict=True)}
)
_LETTER = rf"[A-Za-z]|\\(?:{'|'.join(_GREEK)})(?![a-z])"

_WRAPPERS = re.compile(
    r"(?:^|\\(?:boldsymbol|bm|mathbf|mathit|mathsf|mathtt|mathnormal|underline|ensuremath|num"
    r"|textcolor\{\w*\}|color\{\w*\}|colorbox\{\w*\}))\s*\{"
)
# Matches a trigonometric function of degrees, as in `\sin 30^\circ` and `\cos^2(15^{\circ})`.
FUNCTION_OF_DEGREES = re.compile(
    r"\\(?:sin|cos|tan|cot|sec|csc)(?:\^\{?\d\}?)? ?[({]? ?-?[\d.]{1,9} ?\^ ?\{? ?\\circ"
)
_PERCENT = re.compile(
    rf"(?:\\[ ,;!]|~|\s){{0,9}}({TEXT}\{{\s*)?"
    r"(?:\\?%|\bper\s?cent\b|\bpct\b|\bpercentage\b(?:\s+points?)?)(?(1)(\s*\})?)",
    re.IGNORECASE,
)
_NUMBER = r"(?:\d+(?:\.\d+)?|\.\d+)"
_FRACTION = re.compile(r"([-+]?)(\d*)\\[dtc]?frac(?:\{(\d+)\}|(\d))(?:\{(\d+)\}|(\d))")
_POWER_OF_TEN = re.compile(rf"([-+]?{_NUMBER})\\(?:cdot|times)10\^(?:\{{(-?\d{{1,3}})\}}|(\d))")
# Matches a suffix such as "for any constant c", which does not change the value of a formula.
_ARBITRARY = re.compile(
    rf"[\s,~]{{0,9}}(?:{TEXT}\{{\s{{0,9}})?,?\s?"
    r"(?:(?:for|with) (?:any|all|some|every|an?|arbitrary)"
    r"|where [$ ]?\\?\w{1,9}[$ ]{0,2} is (?:an?|any|some))"
    r"(?: (?:real|arbitrary|fixed|positive|integer)){0,3}"
    r" (?:constants?|numbers?)\b[\s}$]{0,9}(?:\\?\w{1,9})?[\s$]{0,9}"
    r"(?:\\in\s?(?:\\mathbb\s?\{?R\}?|ℝ))?[\s.]{0,9}(?:\\[)\]])?$"
)
_VARIABLE = r"[a-z](?:\s?,\s?[a-z]){0,3}"
# Matches a suffix such as "for all x" or "for all real x", which does not change the value of a
# formula.
_FOR_ALL = re.compile(
    rf"(?<=\S)[\s,;]{{0,9}}\(?(?:{TEXT}\{{[\s,]{{0,9}})?\(?"
    r"(?:\bfor (?:all|any|every|each)|\\forall)"
    r"(?: (?:real|rational|positive|non-?negative|natural|numbers?|integers?|reals)){0,3}"
    rf"[\s}}]{{1,9}}{_VARIABLE}\s?"
    rf"(?:(?:\\in|in|{TEXT}\{{\s?in\s?\}})\s?(?:\\mathbb\s?)?\{{?[RQZNC]\}}?"
    r"(?:[_^]\{?[+*>0]{1,2}\}?){0,2}"
    r"|(?:>|\\geq?|\\neq?)\s?0)?[\s.})]{0,9}$"
)


def _flat_unit(match: re.Match[str]) -> str:
    """Moves a unit's exponents out of the LaTeX font command that encloses the unit.

    Otherwise their braces would hide the end of the command from the other patterns.
    """
    words = re.findall(r"[A-Za-z]+", match[1].replace(r"\cdot", " "))
    if not words or not UNITS.issuperset(words):
        return match[0]
    split = re.sub(r"\^\{-?\d\}", lambda power: "}" + power[0] + r"\text{", match[1])
    return rf"\text{{ {split}}}".removesuffix(r"\text{}")


def _percent_sign(match: re.Match[str]) -> str:
    r"""Returns `\%`, and opens the `\text` again if more words follow in it."""
    return r"\%\text{" if match[1] and not match[2] else r"\%"


def _without_remark(match: re.Match[str]) -> str:
    """Removes words after a percentage, such as "increase", unless they change its value."""
    has_alternative = re.search(r"\bor (?:more|less|\d)", match[1])
    return match[0] if has_alternative or changes_number(re.findall(r"\w+", match[1])) else ""


def _without_degrees(match: re.Match[str]) -> str:
    """Removes a degree sign, unless it belongs to the argument of a trigonometric function."""
    functions = FUNCTION_OF_DEGREES.finditer(match.string, max(0, match.start() - 30), match.end())
    return match[0] if any(x.end() > match.start() for x in functions) else ""


def _without_separators(match: re.Match[str]) -> str:
    return re.sub(r"\D", "", match[0])


_RULES: list[tuple[re.Pattern[str], str | Callable[[re.Match[str]], str]]] = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        # Remove layout commands.
        (r"\\(?:left|right)(?![a-z])\.?|\\[bB]igg?[lrm]?(?![a-zA-Z])", ""),
        (r"\\(?:display|text)style(?![a-z])|\\(?:large|Large|LARGE|huge|bf|rm|it)(?![a-zA-Z])", ""),
        (r"\\color\{\w*\}|\\mathdollar(?![a-z])|\\pounds(?![a-z])|\\?\$", ""),
        # **5** is Markdown's bold, while x**2 is a power.
        (r"(?<![\w)}\]])\*\*(?=\S)([^*]+)(?<=\S)\*\*", r"\1"),
        (r"(?<=[\w)}\]])\s*\*\*\s*(?=[-\w({\\])", "^"),
        (r"\*\*|\\?\"|(?<!\\)\\[()\[\]]", ""),
        (r"^\s*(?:\\approx|\\sim)(?![a-z])", ""),
        # The next rules normalize numbers. math-verify adds up space-separated numbers, so it would
        # read 1\,234 as 235. The first rule removes a trailing decimal point, because "7." and
        # "1./3" do not parse.
        (r"(?<=[0-9])\.(?![0-9.]|\\overline|\\bar|\\dot)", ""),
        # Remove the separators from numbers with Indian digit grouping, as in 1{,}00{,}000.
        (r"(?<![\d.,}])[1-9]\d?(?:\{,\}\d\d)+\{,\}\d{3}(?!\d)", _without_separators),
        (r"(?<![\d.,])[1-9]\d{0,2}(?:\.\d{3}){2,}(?![.\d])", _without_separators),
        (r"(?<![\d.,])[1-9]\d{0,2}\.\d{3}(?=\{,\}\d)", _without_separators),
        (r"(?<![\d.,}])(0|\d{4,20})\{,\}(?=\d)", r"\1."),
        (r"(?<![\d.])(?<!\{,\})(\d{1,20})\{,\}(?!\d{3}(?!\d))(?=\d{1,20}(?!\d|\{,\}))", r"\1."),
        (r"(?<=[0-9])(?:\\[,;:! ]|,\\!\s?|\{,\}\s?|\\text\{,\}|~)(?=[0-9]{3}(?![0-9]))", ""),
        (r"\\hspace\s*\{[^{}]*\}|(?<!\\)\\[,;: ]|(?<!\\)~(?!=)|\\q?quad(?![a-z])", " "),
        (r"(?<!\\)\\!", ""),
        # Collapse white space, or the rules below would take quadratic time.
        (r"\s\s+", " "),
        (rf"{TEXT}\{{\s*(-?[0-9][0-9.,/]*)\s+([A-Za-z%(][^{{}}]*)\}}", r"\1\\text{ \2}"),
        # Move numbers out of \text. Otherwise \text{3, 5} would be read as 3 with a unit, and both
        # 12\text{ to 15} and 12\text{ feet 3} as 12 with a unit.
        (rf"{TEXT}\{{\s*([,;]?)\s*(-?[0-9][^{{}}]*)\}}", r"\1 \2"),
        (rf"(?<=[0-9])(\s*{TEXT}\{{[,;\s]*[A-Za-z ]+\s)(-?[0-9][^{{}}]*)\}}", r"\1}\2"),
        (r"\\mathrm\s*\{([eid])\}", r"\1"),
        (
            rf"(?<=[0-9}}])\s?{TEXT}\{{((?:[^{{}}^]{{1,30}}\^\{{-?\d\}}){{1,4}}[^{{}}]{{0,30}})\}}",
            _flat_unit,
        ),
        (r"\\(?:nice|s|flat)frac(?![a-z])|(?<![\\a-z])frac(?=\{)", r"\\frac"),
        # Put braces around a letter that is an argument of a fraction, as in \frac\pi3.
        (rf"(\\[dtc]?frac)(?![a-z]) ?({_LETTER}) ?", r"\1{\2}"),
        (rf"(\\[dtc]?frac ?(?:\w|\{{[^{{}}]*\}})) ?({_LETTER})", r"\1{\2}"),
        # Read \text{gcd} of variables as the function. Of numbers, it repeats the question.
        (
            rf"{TEXT}\{{ ?(?i:(gcd|lcm)) ?\}}(?= ?\([^()]{{0,40}}(?<![a-z\\])[a-z](?![a-z]))",
            lambda name: "\\" + name[1].lower(),
        ),
        (r"\\(?:varnothing)(?![a-z])", r"\\emptyset"),
        (r"\\langle(?![a-z])", "("),
        (r"\\rangle(?![a-z])", ")"),
        (r"(?<![A-Za-z\\])pi(?![A-Za-z])", r"\\pi "),
        (r"^([-+]?)infinity$", r"\1\\infty"),
        (r"\^\s*(-\s*[0-9]+(?:\.[0-9]+)?)", r"^{\1}"),
        # A comma after a degree sign separates two angles, and not the thousands of one.
        (r"(\\circ\s?\}?),(?=\d{3})", r"\1, "),
        # Remove a degree sign, with any C or F after it. This applies at the end of the answer, and
        # before a comma, a semicolon, a closing bracket or words. Elsewhere the sign may mean
        # pi/180, as in \sin 30^\circ + 1.
        (
            r"\s?(?:\^\s?(\{\s?)?(?:\\circ|\\degree|o)(?![a-z])(?(1)\s?\})|\\degree(?![a-z]))"
            rf"(?:\s?(?:{TEXT}\{{\s?[CF]\s?\}}|[CF]))?"
            rf"(?=\s*(?:\.?$|[,;)\]}}]|{TEXT}\{{|(?:and|or)\b))",
            _without_degrees,
        ),
        (rf"(?<=[0-9])\^\s*(\{{\s*)?({TEXT}\{{\s*)?(?:st|nd|rd|th)\s*(?(1)\}}\s*)(?(2)\}})$", ""),
        # Normalize the words and signs around a number.
        (r"\\equiv(?![a-z])", "="),
        (r"\\not\s?=", r"\\ne "),
        (r"(?<=[\d)}\]])(?:and|or)(?=[-A-Z(\\\d])", ", "),
        # Rewrite a constant function such as f(t) = 3 as f(x) = 3, because the name of its argument
        # does not matter.
        (
            r"(?<![A-Za-z])([A-Za-z])\([a-z]\)(?=\s*=\s*-?[\d./]+(?:\\pi|\\sqrt\{\d+\})?\s*"
            rf"(?:$|[,;)]|\\?\}}|\(?(?:{TEXT}|\\forall|(?:and|or|for)\b)))",
            r"\1(x)",
        ),
        (r"^\s*=\s*", ""),
        (r"^(-?[0-9./]+)\s*=\s*([A-Za-z])$", r"\2=\1"),
        (rf"^{TEXT}\{{\s*(?i:(?:the )?(?:final )?answer(?: is)?)\s*:?\s*\}}\s*(?=\S)", ""),
        (rf"^(?:{TEXT}\{{\s*)?(?:USD|EUR|GBP|Rs\.?)(?:\s*\}})?\s*(?=[0-9])", ""),
    )
]
_LINES = re.compile(
    r"(?:\\left\s?\\\{\s*)?\\begin\{(aligned|align\*?|gathered|gather\*?|split|d?cases|array|matrix)\}"
    r"(?:\{[lcr| ]*\})?(.*)\\end\{\1\}\s*(?:\\right\s?\.)?",
    re.DOTALL,
)
_BREAK = re.compile(
    rf"\\\\(?:\[[^\]]{{0,9}}\])?|\\newline(?![a-z])|\\q?quad(?![a-z])|\n|{TEXT}\{{\s?(?:and|or)\s?\}}"
)
# Matches a line break before "=" or "+", where the next line continues the same value.
_CONTINUED = re.compile(r"(?:\\\\|\n)[\s&]{0,3}(?:\\q?quad)?\s?(?=[=+])")
_EQUATION = re.compile(rf"(?!{TEXT}|\()[^=]*=")


def _join_lines(answer: str) -> str:
    r"""Joins values on several lines into a list: `x=3 \\ y=4` becomes `x=3, y=4`."""
    environment = _LINES.fullmatch(answer.strip())
    if environment is None and not _BREAK.search(answer):
        return answer
    body = re.sub(r"&\s?=|=\s?&", "=", environment[2] if environment else answer)
    body = _CONTINUED.sub(" ", body)
    # Leave a matrix, or cases with conditions, unchanged.
    if "&" in body or r"\begin" in body:
        return answer
    lines = [line.lstrip(" ,;").rstrip(" ,;.") for line in _BREAK.split(body)]
    if all(_EQUATION.match(line) for line in lines if line):
        return ", ".join(filter(None, lines))
    if environment and environment[1] in ("array", "matrix"):
        return answer
    return re.sub(r"\\\\(?![A-Za-z])", ", ", body)


def normalise(answer: str, attached_units: bool = False) -> str:
    """Returns an answer in the normalized notation in which it is compared and parsed.

    Args:
        attached_units: see `without_units`.
    """
    return finish(with_units(answer), attached_units)


def finish(answer: str, attached_units: bool = False) -> str:
    """Removes the units from an answer that `with_units` has normalized.

    This is the second step of `normalise`.
    """
    if answer.isascii() and answer.removeprefix("-").isdigit():
        return answer
    answer = without_units(answer, attached_units)
    name = re.match(r"[A-Za-z\\][^=]{0,60}= ?", answer)
    if name and re.search(r"(?<![\d.])[2-9]e[-+]\d(?!\d)", answer):
        return answer  # In a = 2e-1, the letter is Euler's number.
    start = name.end() if name else 0
    return answer[:start] + _number_spelling(answer[start:])


def with_units(answer: str) -> str:
    """Normalizes an answer's notation but keeps its units; the first half of `normalise`."""
    if answer.isascii() and answer.removeprefix("-").isdigit():
        return answer
    answer = in_english(answer)
    if not answer.isascii():
        answer = _ascii(answer)
    answer = _join_lines(answer)
    answer = re.sub(r"\s\s+", " ", _unwrapped(answer))
    if "constant" in answer or "number" in answer:
        answer = _ARBITRARY.sub("", answer) or answer
    for pattern, replacement in _RULES:
        answer = pattern.sub(replacement, answer)
    if "for" in answer:
        answer = _FOR_ALL.sub("", re.sub(r"\s\s+", " ", answer))
    if "%" in answer or "p" in answer or "P" in answer:
        answer = _PERCENT.sub(_percent_sign, answer)
        answer = re.sub(rf"(?<=%)\s*{TEXT}\{{([^{{}}]*)\}}$", _without_remark, answer)
    answer = _without_quotes(re.sub(r"\s+", " ", answer))
    answer = answer.rstrip(".,;: 。।").rstrip("\\ ").rstrip()
    if text := re.fullmatch(rf"{TEXT}\{{([^{{}}]*)\}}", answer):
        answer = text[1].lstrip().rstrip(" .")
    before, sign, _ = answer.partition(r"\pm")
    if sign and before.count("{") > before.count("}") and not re.search(r",|\\\{", answer):
        # Duplicate rows are compared as text, in which \frac{3 \pm \sqrt{5}}{2} equals its values.
        answer = with_both_signs(answer)
    return answer


# Matches the brackets, equals signs and separators in a list such as "x = 3, y = 4".
STRUCTURE = re.compile(
    r"(?P<opening>[(\[{]|\\begin\b)|(?P<closing>[)\]}]|\\end\b)|(?P<equals>(?<![<>!])=)"
    r"|(?P<separator>;|(?<!\d),|,(?!\d{3}(?!\d))|\\text\{ ?(?:and|or) ?\}|\b(?:and|or)\b)"
)
_PLUS_MINUS = re.compile(r"\\pm(?!od|atrix|b ?\{) ?")


def with_both_signs(answer: str) -> str:
    r"""Writes out both values of each item with a `\pm`: `0, \pm 1` becomes `0, 1, -1`.

    An item with several is kept, because `(\pm 1, \pm 2)` may be two points or four.
    """
    if not _PLUS_MINUS.search(answer):
        return answer
    in_braces = re.fullmatch(r"(\w ?(?:=|\\in) ?|)\\\{((?:(?!\\\}).)*)\\\}", answer)
    values = []
    for item in _list_items(in_braces[2] if in_braces else answer):
        parts = _PLUS_MINUS.split(item)
        if len(parts) != 2:
            values.append(item)
            continue
        plus = "" if parts[0].rstrip()[-1:] in ("", *"=,([{") else "+"
        values.append(plus.join(parts).replace(r"\mp", "-"))
        values.append("-".join(parts).replace(r"\mp", "+"))
    listed = ", ".join(values)
    return rf"{in_braces[1]}\{{{listed}\}}" if in_braces else listed


def _list_items(answer: str) -> list[str]:
    """Splits an answer at the separators outside of brackets."""
    items = []
    start = 0
    depth = 0
    for mark in STRUCTURE.finditer(answer):
        depth += bool(mark["opening"]) - bool(mark["closing"])
        if mark["separator"] and depth == 0:
            items.append(answer[start : mark.start()])
            start = mark.end()
    return [item.strip() for item in (*items, answer[start:]) if item.strip()]


def _without_quotes(answer: str) -> str:
    """Removes the quotation marks around an answer, but not the primes of a variable, as in y''."""
    answer = answer.rstrip(".,;: ").strip(' `"')
    has_prime = re.search(r"(?<![A-Za-z'])[a-z]'{1,3}$", answer) and not answer.startswith("'")
    return answer if has_prime else answer.strip(" `'\"")


def number(text: str) -> Fraction | None:
    r"""Parses a number such as 12, -0.5, 1/2, \frac{1}{2}, 1\frac{1}{2}, 1.5 \cdot 10^{-5}.

    The result is None for any other text.
    """
    if len(text) > 120 or re.search(r"\d\s+\d", text):
        return None
    text = text.replace(" ", "")
    if fraction := _FRACTION.fullmatch(text):
        sign, integer, *parts = fraction.groups()
        numerator, denominator = [int(part) for part in parts if part]
        if denominator == 0:
            return None
        value = int(integer or 0) + Fraction(numerator, denominator)
        return -value if sign == "-" else value
    if power := _POWER_OF_TEN.fullmatch(text):
        return Fraction(power[1]) * Fraction(10) ** int(power[2] or power[3])
    if re.fullmatch(rf"[-+]?(?:{_NUMBER}|\d+/0*[1-9]\d*)", text):
        return Fraction(text)
    return None


def _number_spelling(answer: str) -> str:
    """Rewrites numbers such as `1 234`, `3 1/2` and `1e-5` so that math-verify reads them."""
    if not re.match(r"[-+]?[\d.(]", answer) or len(answer) > 120:
        return answer
    if re.fullmatch(r"[-+]?[1-9]\d{0,2}(?:[ '_]\d{3})+(?:\.\d+)?", answer):
        return re.sub(r"[ '_]", "", answer)
    answer = re.sub(r"^(-?\d+)\s+(\d+)\s*/\s*(\d+)$", r"\1\\frac{\2}{\3}", answer)
    power = r"[eE]([-+]?)0*(\d{1,3})(?![\w.])"
    answer = re.sub(rf"(?<![\w.\\])({_NUMBER}){power}", _scientific, answer)
    repeating = r"(\d+)?\.(\d*)\\(?:overline|bar|dot)\s*(?:\{(\d+)\}|(\d))(?=$|[,;)\]])"
    return re.sub(repeating, _repeating, answer)


def _scientific(match: re.Match[str]) -> str:
    sign = match[2].removeprefix("+")
    return rf"{match[1]} \cdot 10^{{{sign}{match[3]}}}"


def _repeating(match: re.Match[str]) -> str:
    r"""Converts a repeating decimal to a fraction: 0.1\overline{6} becomes \frac{15}{90}."""
    integer = match[1] or "0"
    fixed = match[2]
    period = match[3] or match[4]
    value = int(integer + fixed + period) - int(integer + fixed)
    return rf"\frac{{{value}}}{{{(10 ** len(period) - 1) * 10 ** len(fixed)}}}"


def _unwrapped(answer: str) -> str:
    r"""Removes commands that only change the look: \mathbf{x}, \textcolor{red}{5}, {(1)}."""
    start = 0
    while wrapper := _WRAPPERS.search(answer, start):
        depth = 1
        begin = wrapper.end()
        end = wrapper.end()
        for token in re.finditer(r"\\.|[{}]", answer[begin:], re.DOTALL):
            depth += {"{": 1, "}": -1}.get(token[0], 0)
            if depth == 0:
                end = begin + token.start()
                break
        if depth:
            return answer
        if wrapper[0].lstrip().startswith("{") and answer[end + 1 :].strip():
            # Keep braces that enclose only the first part of the answer, as in {3 \over 4}{5}.
            start = begin
            continue
        before = answer[: wrapper.start()]
        # Without a space, \cdot\mathbf{x} would become the command \cdotx.
        if re.search(r"\\[A-Za-z]+\Z", before[-20:]) and answer[begin].isalpha():
            before += " "
        content = answer[begin:end]
        if before.endswith(("^", "_")):
            content = f"{{{content}}}"
        answer = before + content + answer[end + 1 :]
    return answer


def _ascii(answer: str) -> str:
    """Converts Unicode symbols to LaTeX commands, and variant digits and letters to ASCII."""
    for sign, names in (("^", _SUPERSCRIPTS), ("_", _SUBSCRIPTS)):
        answer = re.sub(f"([{''.join(names)}]+)", rf"{sign}{{\1}}", answer)
        answer = answer.translate({ord(symbol): name for symbol, name in names.items()})
    answer = re.sub("[¼½¾⅐-⅞]", _vulgar, answer)
    answer = re.sub(rf"{TEXT}\{{\s*([°º˚])\s*\}}", r"\1", answer)
    answer = re.sub(r"√\s*(?:(\d+(?:\.\d+)?|[A-Za-zπ])|\(([^()]*)\))", r"\\sqrt{\1\2}", answer)
    answer = answer.replace("√", r"\sqrt")
    answer = unicodedata.normalize("NFKC", answer.translate(_SIGNS))
    return answer.translate(_SIGNS).translate(_GREEK_SIGNS)


def _vulgar(match: re.Match[str]) -> str:
    numerator, _, denominator = unicodedata.normalize("NFKC", match[0]).partition("⁄")
    return rf"\frac{{{numerator}}}{{{denominator}}}" if denominator else match[0]
