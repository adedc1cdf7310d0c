"""Reads the options of multiple choice, A to J: those that a question lists, and those that an
answer names. `grading.py` compares them."""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from rlzoo.rewards.math.extraction import Statement, explicit_statement, final_answers, plain
from rlzoo.rewards.math.languages import without_copula
from rlzoo.rewards.math.spelling import unwrap_text, with_units

Options = Mapping[str, str]  # the value of each letter, as `with_units` spells it

# The options that an answer names

_OPTION = r"[(\[]?(?<![A-Za-z])([A-J])(?![A-Za-z'])[)\].]{0,2}"
_SEPARATOR = r"(?:\s*(?:[,;/&+]|\band\b|\bor\b))+\s*|\s+"
_SEPARATE = re.compile(rf"(?:{_OPTION}(?:{_SEPARATOR}|$))+")
_TOGETHER = re.compile(r"(?=[A-J]{2,}$)A?B?C?D?E?F?G?H?I?J?")  # ABD, in alphabetical order
_OPTION_PREFIX = re.compile(
    r"(?:the )?(?:(?:correct )?(?:options?|choices?|answers?)\b(?: is| are)?:? ?)", re.I
)
_LABELLED_OPTION = re.compile(r"\(([A-J])\)[:.]?\s*\S|([A-J])[).:]+\s*\S")
_LABEL_AT_END = re.compile(r"(-?\d[^()]*) \((?:[Oo]ption )?([A-J])\)")
_SECOND_LABEL = re.compile(r"\([A-J]\)|(?<![A-Za-z])[A-J][).:](?:\s|$)|\b(?:and|or) [B-J]\b")
_LISTED_OPTION = re.compile(  # a line: "B. dog", "- **(B)** dog", or the letter alone
    r"[-*•\s]{0,9}[(\[]?([A-J])(?:\*{0,2}[).:\]].*|[*\s]*)"
)
CHECKED = re.compile(  # an option in a list
    r"\b(?:this|that|which) is (?:the )?(?:correct|right)\b|[(:–—-] ?correct\b|[✓✔✅]", re.I
)
_OPTION_LABEL = re.compile(r"(?<!\w)([A-J])\*{0,2}[).:](?!\w)")


def choice_set(text: str) -> frozenset[str] | None:
    """The letters of an answer that consists of options: `B`, `(B)`, `A, C and D`, `ABD`; None for
    any other answer, which may be a word or a product."""
    text = _OPTION_PREFIX.sub("", text.strip(), count=1).strip("[]{}\\ .")
    if len(text) == 1 and text in "abcdefghij" or re.fullmatch(r"\([a-j]\)", text):
        text = text.upper()
    if _TOGETHER.fullmatch(text):
        return frozenset(text)
    is_set = len(text) < 80 and _SEPARATE.fullmatch(text)
    return frozenset(re.findall(r"[A-J]", text)) if is_set else None


def labelled_choice(text: str) -> str | None:
    """The letter of an answer that gives one option with its text: `(B) 12`, `B. a square`."""
    text = _OPTION_PREFIX.sub("", text.strip(), count=1)
    label = _LABELLED_OPTION.match(text)
    if label is None or _SECOND_LABEL.search(text, label.end() - 1):
        return None
    return label[1] or label[2]


def split_label(answer: str) -> tuple[str | None, str]:
    """The letter and the value of `(B) 12`, `12 (B)` or `B`; None and the answer for any other."""
    text = " ".join(unwrap_text(answer).split())
    if letter := labelled_choice(text):
        after_letter = _OPTION_PREFIX.sub("", text, count=1).partition(letter)[2]
        return letter, with_units(re.sub(r"^.(?:[.:](?!\d))?", "", after_letter).strip())
    if label := _LABEL_AT_END.fullmatch(text):
        return label[2], label[1]
    letters = choice_set(text)
    return (min(letters), "") if letters and len(letters) == 1 else (None, answer)


def named_letters(answer: str) -> frozenset[str] | None:
    """The options that an answer names."""
    answer = unwrap_text(answer)
    label = labelled_choice(answer)
    return frozenset(label) if label else choice_set(answer)


def stated_letters(statement: Statement | None) -> frozenset[str] | None:
    """The options that a stated answer names."""
    return named_letters(without_copula(with_units(statement.phrase))) if statement else None


def without_listed_options(text: str) -> str:
    """A text in which lists of options name none, except in a line that says it is the choice.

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
    """Whether a line in a list of options states a choice."""
    return bool(CHECKED.search(line) or stated_letters(explicit_statement(line)))


def has_options(text: str) -> bool:
    """Whether a text has the labels of the first two options, one after the other."""
    return "AB" in "".join(_OPTION_LABEL.findall(text))


def repeats_options(question: str, section: str) -> bool:
    """Whether a response without a box is a part of the question, word for word, with options."""
    if not has_options(section) or choice_set(section) or final_answers(section):
        return False
    return " ".join(section.split()) in " ".join(question.split())


# The options that a question lists

MAX_LISTS = 6  # that are tried; all lists of a hostile answer would take quadratic time
_FONT = r"\\(?:text\w{0,6}|math(?:rm|bf)|mbox) ?"
_GAP = r"(?:[ ~]|\\[ ,;:]){0,4}"
_STYLED_LABEL = re.compile(  # \textbf{(A) }, (\mathrm{A}), **A.**, $A$:
    rf"{_FONT}\{{{_GAP}(\([A-J]\)|[A-J][).:]){_GAP}\}}|{_FONT}\{{ ?([A-J])\}}(?=[).:])"
    r"|\*\*(\(?[A-J][).:]?)\*\*|\$([A-J])\$(?=[).:])"
)
_LABEL_IN_TEXT = re.compile(rf"({_FONT}\{{) ?(\([A-J]\))")  # \text{(A) none}
_PUNCTUATION = str.maketrans("（）．：", "().:")
_LABEL_STYLES = (  # each with the fewest labels that make a list
    (re.compile(r"^[-*•$ \t]{0,9}[(\[]?([A-J])(?:\)[.:](?!\d)|[).:\]、])", re.M), 2),
    (re.compile(r"(?<![A-Za-z])\(([A-J])\)(?:[.:](?!\d))?"), 2),
    (re.compile(r"(?:Option |(?<![A-Za-z(\\]))([A-J])[).:、]"), 3),
    (re.compile(r"(?<!\S)\(?([a-j]) ?\)"), 3),
)
_AFTER_OPTIONS = re.compile(r"\n|(?<=[\d.$]) +(?=[A-Z][a-z']+ [a-z])")  # a line or a sentence
_AFTER_VALUE = re.compile(r"(?:\b(?:or|and)|\n ?[-*•])\s*$")


class Question(NamedTuple):
    stem: str  # the text before the options
    options: Options  # empty if it lists none


@lru_cache(maxsize=1024)  # the responses of a group share their question
def split_question(question: str) -> Question:
    """A question and its options. Of several lists the last counts: examples may precede it."""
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
        if all(options.values()):  # "Answer (A) or (B)" lists nothing
            return Question(text[: labels[0].start()], options)
    return Question(question, {})


def _alphabetical_runs(labels: Iterator[re.Match[str]]) -> list[list[re.Match[str]]]:
    """The sequences of labels A, B, C and so on. A label continues the latest that needs it."""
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
    """Whether the same word precedes all letters, as in "Team A: 12, team B: 7"."""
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
