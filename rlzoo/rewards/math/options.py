"""Parses the multiple-choice options, A to J, that a question lists or an answer names.

`multiple_choice.py` compares them.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from rlzoo.rewards.math.extraction import MAYBE, Statement, explicit_statement, final_answers, plain
from rlzoo.rewards.math.languages import without_copula
from rlzoo.rewards.math.spelling import with_units
from rlzoo.rewards.math.text_commands import unwrap_text

# Maps each option's letter to its value, normalized by `with_units`.
Options = Mapping[str, str]

# The following code reads which multiple-choice options an answer names.

_OPTION = r"[(\[]?(?<![A-Za-z])([A-J])(?![A-Za-z'])[)\].]{0,2}"
_SEPARATOR = r"(?:\s*(?:[,;/&+]|\band\b|\bor\b))+\s*|\s+"
_SEPARATE = re.compile(rf"(?:{_OPTION}(?:{_SEPARATOR}|$))+")
# Matches several letters without separators, in alphabetical order, such as ABD.
_TOGETHER = re.compile(r"(?=[A-J]{2,}$)A?B?C?D?E?F?G?H?I?J?")
_OPTION_PREFIX = re.compile(
    r"(?:the )?(?:(?:correct )?(?:options?|choices?|answers?)\b(?: is| are)?:? ?)", re.I
)
_LABELLED_OPTION = re.compile(r"\(([A-J])\)[:.]?\s*\S|([A-J])[).:]+\s*\S")
_LABEL_AT_END = re.compile(r"(-?\d[^()]*) \((?:[Oo]ption )?([A-J])\)")
_SECOND_LABEL = re.compile(
    r"\([A-J]\)|(?<![A-Za-z])[A-J][).:](?:\s|$)|\s[A-J][).]\d"
    rf"|\b(?:and|or|{MAYBE}) {{1,3}}(?:[B-J]\b|A$)|(?<![A-Z])(?:[,;] ?[A-J]){{1,9}}$"
)
# Matches a line in a list of options: "B. dog", "- **(B)** dog", or the letter alone.
_LISTED_OPTION = re.compile(r"[-*•\s]{0,9}[(\[]?([A-J])(?:\*{0,2}[).:\]].*|[*\s]*)")
# Matches a remark or a check mark that marks a listed option as correct.
CHECKED = re.compile(
    r"\b(?:this|that|which) is (?:the )?(?:correct|right)\b|[(:–—-] ?correct\b|[✓✔✅]", re.I
)
_OPTION_LABEL = re.compile(r"(?<!\w)([A-J])\*{0,2}[).:](?!\w)")


def choice_set(text: str) -> frozenset[str] | None:
    """Returns the option letters if an answer has nothing else: `(B)`, `A, C and D`, `ABD`.

    The result is None for any other answer, which may be a word or a product.
    """
    text = _OPTION_PREFIX.sub("", text.strip(), count=1).strip("[]{}\\ .")
    if len(text) == 1 and text in "abcdefghij" or re.fullmatch(r"\([a-j]\)", text):
        text = text.upper()
    if _TOGETHER.fullmatch(text):
        return frozenset(text)
    is_set = len(text) < 80 and _SEPARATE.fullmatch(text)
    return frozenset(re.findall(r"[A-J]", text)) if is_set else None


def labelled_choice(text: str) -> str | None:
    """Returns the option's letter from an answer such as `(B) 12` or `B. a square`."""
    text = _OPTION_PREFIX.sub("", text.strip(), count=1)
    label = _LABELLED_OPTION.match(text)
    if label is None or _SECOND_LABEL.search(text, label.end() - 1):
        return None
    return label[1] or label[2]


def split_label(answer: str) -> tuple[str | None, str]:
    """Splits `(B) 12`, `12 (B)` or `B` into letter and value; else returns (None, answer)."""
    text = " ".join(unwrap_text(answer).split())
    if letter := labelled_choice(text):
        after_letter = _OPTION_PREFIX.sub("", text, count=1).partition(letter)[2]
        return letter, with_units(re.sub(r"^.(?:[.:](?!\d))?", "", after_letter).strip())
    if label := _LABEL_AT_END.fullmatch(text):
        return label[2], label[1]
    letters = choice_set(text)
    return (min(letters), "") if letters and len(letters) == 1 else (None, answer)


def named_letters(answer: str) -> frozenset[str] | None:
    """Returns the letters of the options that an answer names, or None."""
    answer = unwrap_text(answer)
    label = labelled_choice(answer)
    return frozenset(label) if label else choice_set(answer)


def stated_letters(statement: Statement | None) -> frozenset[str] | None:
    """Returns the option letters in an unboxed answer (a `Statement`), or None."""
    return named_letters(without_copula(with_units(statement.phrase))) if statement else None


def without_listed_options(text: str) -> str:
    """Masks the lines that merely list multiple-choice options without choosing one.

    A list is two or more lines that begin with letters in alphabetical order.
    """
    lines = [line for line in text.split("\n") if line.strip()]
    letters = [label[1] if (label := _LISTED_OPTION.fullmatch(x)) else "" for x in lines]
    pairs = [(i, i + 1) for i, (a, b) in enumerate(pairwise(letters)) if a and a < b]
    for i in {i for pair in pairs for i in pair}:
        if not _is_chosen(lines[i]):
            lines[i] = "listed"
    return "\n".join(lines) if pairs else text


def _is_chosen(line: str) -> bool:
    """Returns whether a line in a list of options marks an option as the answer."""
    return bool(CHECKED.search(line) or stated_letters(explicit_statement(line)))


def has_options(text: str) -> bool:
    """Returns whether a text has the option label A, with B as the next label."""
    return "AB" in "".join(_OPTION_LABEL.findall(text))


def repeats_options(question: str, section: str) -> bool:
    """Returns whether a response only quotes the question with its multiple-choice options.

    The result is False for a response with a boxed answer.
    """
    if not has_options(section) or choice_set(section) or final_answers(section):
        return False
    return " ".join(section.split()) in " ".join(question.split())


# The following code finds the multiple-choice options in a question.

# A question or an answer may seem to contain many lists of options. Only this many are tried, since
# trying all would take quadratic time on a hostile answer.
MAX_LISTS = 6
_FONT = r"\\(?:text\w{0,6}|math(?:rm|bf)|mbox) ?"
_GAP = r"(?:[ ~]|\\[ ,;:]){0,4}"
# Matches a label with formatting: \textbf{(A) }, (\mathrm{A}), **A.**, $A$:
_STYLED_LABEL = re.compile(
    rf"{_FONT}\{{{_GAP}(\([A-J]\)|[A-J][).:]){_GAP}\}}|{_FONT}\{{ ?([A-J])\}}(?=[).:])"
    r"|\*\*(\(?[A-J][).:]?)\*\*|\$([A-J])\$(?=[).:])"
)
# Matches a label inside a text command, as in \text{(A) none}.
_LABEL_IN_TEXT = re.compile(rf"({_FONT}\{{) ?(\([A-J]\))")
_PUNCTUATION = str.maketrans("（）．：", "().:")
# Each entry is a pattern for one style of option label, such as "(A)" or "a)", and the minimum
# number of such labels that counts as a list of options.
_LABEL_STYLES = (
    (re.compile(r"^[-*•$ \t]{0,9}[(\[]?([A-J])(?:\)[.:](?!\d)|[).:\]、])", re.M), 2),
    (re.compile(r"(?<![A-Za-z])\(([A-J])\)(?:[.:](?!\d))?"), 2),
    (re.compile(r"(?:Option |Choice |(?<![A-Za-z(\\]))([A-J])[).:、]"), 3),
    (re.compile(r"(?<!\S)\(?([a-j]) ?\)"), 3),
)
# The last option ends at a line break or at the start of a new sentence.
_AFTER_OPTIONS = re.compile(r"\n|(?<=[\d.$]) +(?=[A-Z][a-z']+ [a-z])")
_AFTER_VALUE = re.compile(r"(?:\b(?:or|and)|\n ?[-*•])\s*$")


class Question(NamedTuple):
    stem: str  # the text before the options
    options: Options  # empty if the question lists no options


# Cached, because the responses of a group share their question.
@lru_cache(maxsize=1024)
def split_question(question: str) -> Question:
    """Splits a question into its text and its options.

    If there are several lists of options, the last counts, because examples may precede it.
    """
    text = re.sub(r"\\q?quad", " ", question.translate(_PUNCTUATION))
    text = _STYLED_LABEL.sub(lambda label: "".join(label.groups("")), text)
    text = _LABEL_IN_TEXT.sub(r"\2\1", text)
    lists = [
        labels
        for style, min_labels in _LABEL_STYLES
        for labels in _alphabetical_runs(style.finditer(text))
        if len(labels) >= min_labels and not _are_names(labels)
    ]
    lists.sort(key=lambda labels: (labels[-1].start(1), len(labels)), reverse=True)
    for labels in lists[:MAX_LISTS]:
        options = _read_options(text, labels)
        # Every option needs a value: "Answer (A) or (B)" is not a list of options.
        if all(options.values()):
            return Question(text[: labels[0].start()], options)
    return Question(question, {})


def _alphabetical_runs(labels: Iterator[re.Match[str]]) -> list[list[re.Match[str]]]:
    """Groups the option labels found in a text into sequences A, B, C and so on.

    Each label extends the latest sequence that ends with the letter before it.
    """
    runs: list[list[re.Match[str]]] = []
    by_length: dict[int, list[re.Match[str]]] = {}
    for label in labels:
        position = ord(label[1].upper()) - ord("A")
        if position == 0:
            runs.append([label])
            by_length[1] = runs[-1]
        elif run := by_length.pop(position, None):
            run.append(label)
            by_length[position + 1] = run
    return runs


def _are_names(labels: Sequence[re.Match[str]]) -> bool:
    """Returns whether each label follows the same word, as in "Team A: 12, team B: 7"."""
    texts = [label.string[max(0, label.start() - 20) : label.start()] for label in labels]
    words = [re.findall(r"[a-z]+ \Z", text.lower()) for text in texts]
    return all(word and word == words[0] for word in words)


def _read_options(text: str, labels: Sequence[re.Match[str]]) -> Options:
    values = [text[label.end() : following.start()] for label, following in pairwise(labels)]
    values.append(_AFTER_OPTIONS.split(text[labels[-1].end() :].lstrip(), maxsplit=1)[0])
    return {
        label[1].upper(): with_units(_AFTER_VALUE.sub("", plain(value)).strip().rstrip("?"))
        for label, value in zip(labels, values, strict=True)
    }
