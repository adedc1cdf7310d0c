"""Grades a response by comparing its answer with the reference answer as text (docs/rewards.md).

If the text does not decide, `verdicts.py` compares the answers as expressions in a worker process.
This module imports neither math-verify nor torch, so that `rlzoo grade` is fast.

The tolerance of a row (`data.tolerance_column`) applies to integers, decimals and fractions, also
after `x =`, but not to expressions. `5 m` has a unit, but `5m` is a product, except in a response
whose reference answer is a number.
"""

import re
from collections.abc import Callable
from fractions import Fraction
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Literal, NamedTuple

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.choices import discusses_options, stated_choice
from rlzoo.rewards.math.copies import is_copied
from rlzoo.rewards.math.extraction import (
    NEGATION,
    PROSE,
    explicit_statement,
    final_answers,
    final_section,
    joined_boxes,
    stated_answer,
)
from rlzoo.rewards.math.languages import (
    ENGLISH_SCALES,
    FOREIGN,
    IS,
    comparable_word,
    in_digits,
    split_words,
    without_copula,
)
from rlzoo.rewards.math.options import (
    Options,
    Question,
    choice_set,
    has_options,
    named_letters,
    repeats_options,
    split_label,
    split_question,
    stated_letters,
    without_listed_options,
)
from rlzoo.rewards.math.spelling import FUNCTION_OF_DEGREES, finish, normalise, number, with_units
from rlzoo.rewards.math.symbols import without_symbol_digits
from rlzoo.rewards.math.text_commands import unwrap_text
from rlzoo.rewards.math.variables import mark_variables
from rlzoo.rewards.math.working import DOUBT, IMPLIES, result_of_working

if TYPE_CHECKING:
    from rlzoo.rewards.math.verifier import VerifierPool

# A function that compares a reference answer and an answer as mathematical expressions.
CompareExpressions = Callable[[str, str], Verdict]
# A function that compares two normalized answers to a given question by their values.
GradeValue = Callable[[str, str], Verdict]
Result = Literal["correct", "wrong", "unverifiable"]

# If the reference answer and the response together are longer than this, they are graded in a
# resource-limited worker process instead of in this process.
MAX_CHARS = 20_000
# Two numbers are unequal if their relative difference exceeds this. math-verify rounds to six
# decimal places, so without this check 1e-7 would equal 2e-7.
TOLERANCE = 0.01
# A reference answer with more words than this is prose, and counts as unusable. A response that
# repeats it word for word is still correct.
MAX_WORDS = 6
EMPTY = "is empty"
NO_ANSWER = "stands for no answer"
# Data sets use these placeholders when a question has no final answer.
_PLACEHOLDERS = frozenset(
    "proof|proved|prove|notfound|not found|no answer|answer not found|n/a|na|null|nan|see solution"
    "|unknown|not available|not applicable|tbd|-|?".split("|")
)
# Matches the errors of spreadsheets in any language, such as #DIV/0!, #NAME? and #WERT!.
_CELL_ERROR = re.compile(r"#[¡¿]?[\w/]{2,12}[!?]|#N/?[ADV]|Err:\d{3}")
_WORD = re.compile(r"(?<![\\A-Za-z])[A-Za-z]{2,}(?![A-Za-z({])")
_COMMANDS = re.compile(r"\\[A-Za-z]+(?:\{(?:matrix|[a-z]*matrix|array|cases)\})?")
# Matches an answer that consists of words. `p - q` and `ab` are expressions, and do not match.
TEXT_ANSWER = re.compile(
    r"(?=.*[A-Za-z]{3})[A-Za-z][A-Za-z' -]{3,}|[A-Z]{3}|[A-Z][a-z]{2,} [A-Za-z0-9' -]+"
)
_FOREIGN_TEXT = re.compile(rf"(?=.*[{FOREIGN}])[A-Za-z{FOREIGN}' -]+")
# Matches a sentence that states a value: "The largest number is 6", "He needs 6 tiles", "6 is the
# minimum".
_SENTENCE = re.compile(
    rf"(?P<words>(?:[A-Za-z{FOREIGN}' -]|_\{{\w+\}}|_\d|\([a-z]\)){{0,80}}?"
    rf"(?:{IS}|:|\b(?:ha[sd]|have|needs?|takes?|costs?|gets?"
    r"|exists?|(?i:total|maximum|minimum)(?: value)?(?: of)?)\b)(?: exactly| equal to)?)"
    r"\s*(?P<value>[-\d\\(\[].*)|(?P<first>[-\d./]+) (?P<rest>is the [a-z ]+)"
)
# Matches a number followed by what it counts, such as "4 possible values of P".
_COUNTED = re.compile(r"(\d+) [a-z]{4,}(?: [A-Za-z]+)*")
# Matches words such as "not", "if" and "than". A sentence with such a word cannot be reduced to the
# number in it, because the word adds meaning.
_CONDITION = re.compile(
    r"\b(?:no|not|never|if|when|unless|except|or|and|all|any|every|than|least|most|from|up|between"
    r"|multiples?|divisible|powers?|roots?|times|twice|half|mod|odd|even|close|next)\b|[不非没]",
    re.IGNORECASE,
)
# Matches a sentence such as "The least odd n > 1 is 31". Words like "least" and "odd" only describe
# the value here, so the sentence can be reduced to its number.
_NAMED_VALUE = re.compile(
    r"(?!.*\b(?:no|not|never|if|when|unless|except|at)\b)"
    r"(?:(?:[A-Za-z]+,? )?(?:[Tt]he|[Ll]east) (?:(?! is | are ).){1,80} (?:is|equals) ?"
    r"(?P<value>[-\d\\(\[].*)|(?P<first>[-\d./]+) is the (?:least|most|next) [a-z ]+)"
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
_SCALE = re.compile(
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
_LABEL = re.compile(
    r"(?:\\(?:text\w*|mbox|mathrm)\s*\{\s*)?\(?([A-J])(?:[).][.:]?|:(?! ?[A-Z]\b))\s*\}?\s*(?=\S)"
)
# Matches a line that begins with a label in lower case, such as "b) whale".
_SMALL_LABEL = re.compile(r"^([ *]{0,9}\(?[a-j]\))(.*)", re.MULTILINE)
# Matches a number with a decimal comma, such as 1,22 and 1.234,5, but not 1,234.
_DECIMAL_COMMA = re.compile(
    r"(?!-?[1-9]\d{0,2}(?:,\d{3})+(?:\\%)?\Z)-?(?:\d+|[1-9]\d{0,2}(?:[. ]\d{3})+),\d+(?:\\%)?"
)
_THOUSANDS = re.compile(r"-?[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?")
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


class Grade(NamedTuple):
    """The result of grading a response, with the two answers that were compared."""

    result: Result
    # The final answer that was extracted from the reference text.
    reference: str
    answer: str | None  # the answer read from the response; None if it has none


class NeedsExpressions(Exception):
    """Raised if comparing two answers as text is inconclusive, so they must be parsed."""


def grade(
    reference: str, response: str, question: str = "", rounded_references: bool = False
) -> Grade:
    """Grades a response as in training, under the resource limits of `VerifierPool`.

    Args:
        reference: the reference answer, with or without a box.
        response: the full response, including its thinking.
        question: the text of the question. An answer that is copied from it is wrong. If it lists
            options, the letter and the value of an option count as the same answer.
        rounded_references: see `MathReward`.
    """

    def give_up(wanted: str, answer: str) -> Verdict:
        raise NeedsExpressions

    try:
        if rounded_references or len(reference) + len(response) > MAX_CHARS:
            raise NeedsExpressions
        verdict = correctness(reference, response, give_up, question)
    except NeedsExpressions:
        (verdict,) = _pool().verify(
            [reference], [response], questions=[question], rounded_references=rounded_references
        )
    if verdict is Verdict.RIGHT and copies_question(question, reference, response):
        verdict = Verdict.WRONG
    results: dict[Verdict, Result] = {Verdict.RIGHT: "correct", Verdict.WRONG: "wrong"}
    wanted = read_reference_answer(reference)
    answer = next(iter(read_answers(wanted, response, question)), None)
    return Grade(results.get(verdict, "unverifiable"), wanted, answer)


@cache
def _pool() -> "VerifierPool":
    """Returns the worker pool that compares expressions. It ends with this process."""
    # Imported lazily: the import takes a second, and most answers do not need it.
    from rlzoo.rewards.math.verifier import VerifierPool

    return VerifierPool(num_workers=1)


def correctness(
    reference: str, response: str, compare: CompareExpressions, question: str = ""
) -> Verdict:
    """Grades whether a response's final answer equals the reference answer.

    Args:
        compare: compares the two answers as expressions, if their text does not decide.
        question: the text of the question. It gives the variables and, for multiple choice, the
            options and what is asked.

    Returns:
        The verdict. It is UNVERIFIABLE if nothing can be compared with the reference answer, and
        the response does not repeat it word for word.
    """
    wanted = read_reference_answer(reference)
    options = _single_choice_options(question, wanted)
    problem = None if _named_option(wanted, options) else unusable_reference(reference)
    if problem in (EMPTY, NO_ANSWER):
        return Verdict.UNVERIFIABLE
    verdict = Verdict.WRONG
    answers = read_answers(wanted, response, question)
    for answer in answers:
        verdict = _grade_answer(wanted, answer, question, compare)
        if verdict is Verdict.RIGHT:
            return verdict
    if answers and ", " in answers[0] and _repeats_answer(wanted, response, question, compare):
        return Verdict.RIGHT
    return verdict if problem is None else Verdict.UNVERIFIABLE


def copies_question(question: str, reference: str, response: str) -> bool:
    """Returns whether a response only copies from the question.

    It does if it gives an expression of the question in place of its value, or only repeats the
    question's options.
    """
    if not question:
        return False
    wanted = read_reference_answer(reference)
    if not has_options(wanted) and repeats_options(question, final_section(response)):
        return True
    answer = with_units(next(iter(read_answers(wanted, response, question)), ""))
    options = _single_choice_options(question, wanted)
    letter = _named_option(wanted, options)
    if letter and letter == _named_option(answer, options):
        return False
    return is_copied(question, options[letter] if letter else wanted, answer)


def _grade_answer(wanted: str, answer: str, question: str, compare: CompareExpressions) -> Verdict:
    """Grades one candidate for a response's final answer against the reference answer."""
    options = _single_choice_options(question, wanted)
    answer = with_units(answer)
    grade_value = partial(_grade_value, question=question, compare=compare)
    verdict = _grade_choice(wanted, answer, options, grade_value) if options else None
    return grade_value(wanted, answer) if verdict is None else verdict


def _grade_value(wanted: str, answer: str, question: str, compare: CompareExpressions) -> Verdict:
    """Compares two normalized answers by value, ignoring any multiple-choice options.

    Both must be results of `with_units`.
    """
    wanted, answer = mark_variables(wanted, answer, question)
    for pair in _with_scales(*_without_sentence(wanted, answer)):
        verdict = _compare_answers(*pair, compare)
        if verdict is Verdict.RIGHT:
            break
    return verdict


def _repeats_answer(wanted: str, response: str, question: str, compare: CompareExpressions) -> bool:
    """Returns whether a response has several joined boxes that are all correct.

    An example is "0.5 or 1/2", with each value in its own box.

    Such boxes restate one answer, and are not guesses.
    """
    boxes = joined_boxes(final_section(response))
    return len(boxes) > 1 and all(
        _grade_answer(wanted, box, question, compare) is Verdict.RIGHT for box in boxes
    )


# Extracting the final answers from the reference text and the response


# Cached, because the responses of a group share their reference answer.
@lru_cache(maxsize=4096)
def read_reference_answer(reference: str) -> str:
    """Extracts the final answer from a reference text, and normalizes it, keeping its units.

    That is its last boxed answer, which may span several boxes, the text after "the answer is" or
    `####`, or else the whole text.
    """
    section = final_section(reference)
    if boxes := final_answers(section):
        return with_units(boxes[-1])
    if statement := explicit_statement(section):
        return with_units(statement.phrase)
    return with_units(re.sub(r"\\boxed\s*\{", "", section))


@lru_cache(maxsize=4096)
def unusable_reference(reference: str) -> str | None:
    """Returns why a reference answer cannot be used for grading, or None if it can.

    The reason, such as "is empty", completes a sentence that begins with the answer.

    This reads the text only. `MathReward.check_prompts` also parses expressions.
    """
    answer = read_reference_answer(reference)
    if not answer:
        return EMPTY
    if is_placeholder(answer):
        return NO_ANSWER
    if _FOREIGN_TEXT.fullmatch(answer):
        num_words = len(split_words(answer))
    else:
        num_words = len(_WORD.findall(_COMMANDS.sub(" ", answer)))
    return f"is a text of {num_words} words" if num_words > MAX_WORDS else None


def is_placeholder(answer: str) -> bool:
    """Returns whether a reference answer stands for a missing one, as `n/a` and `#REF!` do."""
    if answer == "Na":  # sodium
        return False
    return answer.strip(" .()[]").lower() in _PLACEHOLDERS or bool(_CELL_ERROR.fullmatch(answer))


# Cached, because the verdict, the search for copies and the log all read the same response.
@lru_cache(maxsize=1)
def read_answers(wanted: str, response: str, question: str = "") -> tuple[str, ...]:
    """Returns the candidates for a response's final answer, or () if it has none.

    Args:
        wanted: the result of `read_reference_answer`. If it is an option's letter, the response is
            searched for letters.
        question: the text of the question. If it lists options, both letters and values are read.
    """
    section = final_section(response)
    if boxes := final_answers(section):
        result = _read_working(wanted, section, boxes[0])
        return boxes if result is None else (result, *boxes)
    if len(section) < 2 * len(wanted) + 100 and tight(wanted) == tight(with_units(section)):
        return (section.strip(),)
    if _single_choice_options(question, wanted):
        answer = _read_letter_or_value(wanted, section, split_question(question))
    elif choice_set(wanted):
        answer = _read_letters(section, split_question(question))
        # These letters are numbers too.
        if answer is None and wanted in ("e", "i"):
            answer = _read_value(wanted, section)
    else:
        answer = _read_value(wanted, section)
    return () if answer is None else (answer,)


def _read_working(wanted: str, section: str, box: str) -> str | None:
    """Returns the result of the working in the last box, if a single value is expected."""
    result = result_of_working(box, with_name="=" in wanted)
    if result is None or len(joined_boxes(section)) > 1 or named_letters(box):
        return None
    value = _THOUSANDS.sub("0", finish(wanted))
    is_single = not re.search(r"[,;]|=.*=", _outside_groups(value))
    return result if is_single and not PROSE.search(unwrap_text(value)) else None


def _read_letter_or_value(wanted: str, section: str, question: Question) -> str | None:
    """Extracts the answer to a multiple-choice question from a text without a box.

    It returns only one reading, because a letter and a value would give the response two guesses.
    """
    options = question.options
    # Labels in lower case may number steps. They name options if one has its option's text.
    if any(_options_with_text(with_units(x[0]), options) for x in _SMALL_LABEL.finditer(section)):
        section = _with_capital_labels(section)
    unlisted = without_listed_options(section)
    if statement := explicit_statement(unlisted):
        phrase = without_copula(with_units(statement.phrase))
        if named_letters(phrase) or _named_option(phrase, options):
            return phrase
    lines = unlisted.strip().split("\n")
    # If the reference answer is not one of the options, the letters in the question may label
    # sub-questions rather than choices.
    if not _named_option(wanted, options):
        return stated_choice(lines[-1], question) or _read_value(wanted, section)
    is_remark = split_question(lines[-1]).options or discusses_options(lines[-1], options)
    if statement and not re.match(NEGATION, statement.phrase):
        is_remark = False
    value = None if is_remark else _read_value(wanted, unlisted, options)
    is_option = value is not None and normalise(value) in map(finish, options.values())
    if statement and is_option:
        return value
    choice = _unlabelled_option(lines[-1], options) or stated_choice(section, question)
    if choice or is_option:
        return choice or value
    return _unlabelled_option(lines[0], options) or value


def _read_letters(section: str, question: Question) -> str | None:
    unlisted = without_listed_options(section)
    if letters := stated_letters(explicit_statement(unlisted)):
        return ", ".join(sorted(letters))
    last_line = unlisted.strip().rpartition("\n")[2]
    return _unlabelled_option(last_line, {}) or stated_choice(section, question)


def _unlabelled_option(line: str, options: Options) -> str | None:
    """Reads a line that is just an option's text (`whale`) or bare letters (`b`, `ABD`).

    The result is None for any other line.
    """
    phrase = without_copula(with_units(line))
    if letters := choice_set(phrase):
        return None if re.search(r"\b[A-J]\b", phrase) else ", ".join(sorted(letters))
    is_labelled = split_label(phrase)[0] is not None and phrase not in options.values()
    return phrase if _options_with_text(phrase, options) and not is_labelled else None


def _read_value(wanted: str, section: str, options: Options | None = None) -> str | None:
    """Extracts the final value from a text that has no boxed answer.

    If a number is expected, the digits in symbols such as `cm^2` are ignored. Otherwise they are
    kept, because the reference answer may itself be such a symbol.
    """
    value = _stated_value(wanted, section)
    expected = options.values() if options else [wanted]
    if value is None or any(_has_letters(_bare_value(answer)) for answer in expected):
        return value
    text = without_symbol_digits(section)
    other = None if text == section else _stated_value(wanted, text)
    if other is None:
        return value
    old, new = (_bare_value(with_units(x), attached_units=True) for x in (value, other))
    return other if new != old and not _has_letters(new) else value


def _stated_value(wanted: str, section: str) -> str | None:
    statement = stated_answer(section)
    if statement is None:
        return None
    phrase = with_units(statement.phrase)
    # A statement loses its article, which may belong to a name such as "The Hague".
    if wanted.lower() == f"the {phrase.lower()}" and wanted.lower() in section.lower():
        return wanted
    value = finish(phrase)
    is_answer = tight(wanted) == tight(phrase) or (value and not PROSE.search(value))
    text = statement.phrase if is_answer or statement.expression is None else statement.expression
    text = text.strip(" *\n").rstrip(".,;:!? ")
    text = re.sub(r"^\\[\[(]|\\[\])]$", "", text).strip()
    return text.strip("$ ") if "$" not in text.strip("$") else text


def _bare_value(answer: str, attached_units: bool = False) -> str:
    """Removes an answer's name ("x ="), scale word ("million") and unit."""
    return finish(_SCALE.sub("", answer).rpartition("=")[2].strip(), attached_units)


def _has_letters(value: str) -> bool:
    return bool(re.search("[A-Za-z]", _COMMANDS.sub("", value)))


# Comparing answers to multiple-choice questions


def _single_choice_options(question: str, wanted: str) -> Options:
    """Returns the multiple-choice options, or {} if the reference answer picks several."""
    options = split_question(question).options
    if not options or _named_option(wanted, options):
        return options
    return {} if choice_set(wanted) or has_options(wanted) else options


def _grade_choice(
    wanted: str, answer: str, options: Options, grade_value: GradeValue
) -> Verdict | None:
    """Grades an answer by the option that it picks; None if that is inconclusive.

    An answer may choose at most one option.
    """
    if tight(wanted) == tight(answer):
        return Verdict.RIGHT
    is_verbatim = bool(_options_with_text(answer, options))
    if split_question(answer).options and not is_verbatim:
        return Verdict.WRONG
    correct = _named_option(wanted, options)
    chosen = _named_option(answer, options)
    if chosen is None:
        is_correct = correct and _is_value_of(correct, answer, options, grade_value)
        return Verdict.RIGHT if is_correct else None
    value = split_label(answer)[1]
    if value and not is_verbatim:
        letters = _options_with_value(value, options, grade_value)
        if letters and chosen not in letters:
            return Verdict.WRONG
        # Words after the chosen letter are just an explanation. But if the letter is followed by a
        # value that matches no option, return None, so that the caller grades that value instead.
        if not letters and not PROSE.search(finish(value)):
            return None
    if correct:
        return Verdict(chosen == correct)
    return Verdict.RIGHT if _is_value_of(chosen, wanted, options, grade_value) else None


def _named_option(answer: str, options: Options) -> str | None:
    """Returns the letter of the multiple-choice option that an answer names, or None.

    The answer may name the option by its letter or by its text.

    A capital letter is read as a label, even if it is also the value of another option.
    """
    if not options:
        return None
    letter, value = split_label(answer)
    is_label = letter in options and not value and not answer.islower()
    letters = _options_with_text(answer, options)
    if len(letters) == 1 and not is_label:
        return letters[0]
    return letter if letter in options else None


def _options_with_text(value: str, options: Options) -> list[str]:
    """Returns the letters of the options whose text equals `value`.

    `value` may begin with the option's label, such as "(B)".
    """
    texts = {letter: tight(_as_plain_text(option)) for letter, option in options.items()}
    value = _as_plain_text(value)
    label = _LABEL.match(_with_capital_labels(value))
    if label and texts.get(label[1]) == tight(value[label.end() :]):
        return [label[1]]
    value = tight(value)
    return [letter for letter, text in texts.items() if text == value]


def _with_capital_labels(text: str) -> str:
    return _SMALL_LABEL.sub(lambda line: line[1].upper() + line[2], text)


def _options_with_value(value: str, options: Options, grade_value: GradeValue) -> list[str]:
    """Returns the letters of the options that match a value.

    Options with the same text come first, which tells `5 m` from `5 km`. If there are none, the
    options with an equal value are returned.
    """
    return _options_with_text(value, options) or [
        letter
        for letter, option in options.items()
        if not choice_set(option) and grade_value(option, value) is Verdict.RIGHT
    ]


def _is_value_of(letter: str, value: str, options: Options, grade_value: GradeValue) -> bool:
    """Returns whether `value` matches the multiple-choice option `letter` unambiguously.

    It is ambiguous if it also equals an option with a different text.
    """
    if grade_value(options[letter], value) is not Verdict.RIGHT:
        # This early return saves comparing `value` with every option in most cases.
        return False
    letters = _options_with_value(value, options, grade_value)
    return {options[x] for x in letters} == {options[letter]}


# The following functions compare two answers as text or plain numbers, before falling back to
# parsing them as expressions.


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
    answer = finish(answer, attached_units=number(_THOUSANDS.sub("0", wanted)) is not None)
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
    names = (_NUMBER_AND_NAME.fullmatch(_as_plain_text(side)) for side in others[:-1])
    if any(name and name[1] == first.strip() for name in names):
        return True
    if others and (value := re.search(rf"\d|{NEGATION}", _outside_groups(unwrap_text(first)))):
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
    if TEXT_ANSWER.fullmatch(wanted) or _FOREIGN_TEXT.fullmatch(wanted):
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
    return _as_plain_text(wanted) == _as_plain_text(answer)


def _as_plain_text(answer: str) -> str:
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
    if _INDIAN_GROUPS.fullmatch(text) or _THOUSANDS.fullmatch(text.removesuffix(r"\%")):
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
    return [_bare_pair(*pair) for pair in _with_scales(*_without_sentence(wanted, answer))]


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
    if _THOUSANDS.fullmatch(text):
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
        scale = _SCALE.search(text)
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
    return [(_SCALE.sub("", wanted), _SCALE.sub("", answer)), scaled]


def _without_sentence(wanted: str, answer: str) -> tuple[str, str]:
    """Reduces a reference answer that is a short sentence to the value that it states.

    The words are kept if the answer is such a sentence too, because "The minimum is 6" differs from
    "The maximum is 6".
    """
    value = _value_of_sentence(wanted)
    if value is None:
        return wanted, answer
    if _value_of_sentence(answer) is None:
        return value, answer
    return _as_plain_text(wanted), _as_plain_text(answer)


@lru_cache(maxsize=4096)
def _value_of_sentence(text: str) -> str | None:
    """Returns the value that a short sentence states, or None for any other text."""
    plain = _as_plain_text(text)
    sentence = _unconditional_sentence(plain) or _NAMED_VALUE.fullmatch(plain)
    if sentence is None or unusable_reference(text):
        return None
    value = sentence["value"] or sentence["first"]
    if (count := _COUNTED.fullmatch(value)) and not _CONDITION.search(value):
        value = value if _SCALE.search(value) else count[1]
    return None if PROSE.search(finish(_SCALE.sub("", value))) else value


def _unconditional_sentence(text: str) -> re.Match[str] | None:
    sentence = _SENTENCE.fullmatch(text)
    if sentence is None:
        return None
    words = sentence["words"] or sentence["rest"]
    is_prose = PROSE.search(words) and len(words) > 2
    return sentence if is_prose and not _CONDITION.search(words) else None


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
    labels = _LABEL.match(wanted), _LABEL.match(answer)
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
    if value and _is_name(name) and not re.search(r"^\s*[-\d]|[-+*/^]", _outside_groups(name)):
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
    text = _THOUSANDS.sub("0", text)
    return not re.search(r"^\s*$|[(){}\[\],;]|[<>!\\]\s*$", _outside_groups(text))


def _outside_groups(text: str) -> str:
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
