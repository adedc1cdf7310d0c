"""Finds boilerplate that many questions share, such as an instruction, so comparisons can skip it.

A sentence counts as shared if it is in the system prompt or the earlier messages of two different
chats. It also counts if it is in `MANY` different questions, or in `FEW` questions that have
different answers or make up over half of all questions.

A template within a sentence, such as "How many times does the letter r occur in the word", is found
by applying the `MANY` and `FEW` rules to each sequence of `PHRASE` words. The rule for different
answers then needs `SEVERAL` questions instead of `FEW`.
"""

import re
from array import array
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from rlzoo.data.messages import message_text
from rlzoo.types.prompts import text_hash

# A sentence in a question's last chat message counts as boilerplate only if at least this many
# questions contain it.
FEW = 3
# A sentence counts as boilerplate if this many questions contain it, even if all those questions
# have the same answer.
MANY = 20
# Boilerplate inside a sentence is detected as a repeated phrase of this many consecutive words.
PHRASE = 8
# A phrase counts as boilerplate if this many questions contain it and their answers are not all
# equal.
SEVERAL = 5
# Matches a drawing in Asymptote, or a picture in Markdown. After an operand, as in `5![x](y+1)`,
# "!" is a factorial unless a file name or an address follows.
FIGURE = re.compile(
    r"\[asy\].*?\[/asy\]|(?<![A-Za-z\d)])!\[[^\]]*\]\([^)]*\)"
    r"|!\[[^\]]*\]\((?=[^)]*(?::|\.[A-Za-z]))[^)]*\)",
    re.DOTALL,
)
SENTENCE_END = re.compile(r"(?<=[.?!:]\s)|(?<=[\n。？！：])")


class Question(NamedTuple):
    context: list[str]  # sentences of the system prompt and of the messages before the last one
    rest: list[str]  # sentences of the last message

    def without(self, shared: set[int]) -> str:
        """Returns the question's text with the boilerplate sentences (`shared`) removed.

        If nothing would remain, the whole text is returned.
        """
        sentences = [*self.context, *self.rest]
        own = "".join(x for x in sentences if sentence_hash(x) not in shared)
        return own if own.strip() else "".join(sentences)


class SharedParts(NamedTuple):
    """The hashes of sentences or phrases that questions share."""

    hashes: set[int]
    # The subset of `hashes` that might not be boilerplate, because all questions that contain the
    # text have the same answer. The text may be an instruction, or a single question that was
    # copied many times; the text alone does not tell which.
    ambiguous: set[int]


def split_question(question: str, turns: Sequence[Mapping[str, Any]] | None) -> Question:
    """Splits a question, or its chat if it has one, into sentences, and removes pictures."""
    split = Question([], [])
    turns = turns or [{"role": "user", "content": question}]
    for i, turn in enumerate(turns, start=1):
        text = FIGURE.sub(" ", f"{message_text(turn)}\n")
        sentences = split.context if turn["role"] == "system" or i < len(turns) else split.rest
        sentences += filter(None, SENTENCE_END.split(text))
    return split


def sentence_hash(sentence: str) -> int:
    return text_hash("".join(sentence.lower().split()))


def shared_sentences(questions: Iterable[Question], answers: Iterable[str]) -> SharedParts:
    """Finds the sentences that many questions share.

    A sentence counts if it meets the rules of `shared_parts`, or if it is in the `context` (the
    system prompt or earlier messages) of two different questions.
    """
    distinct = set[int]()
    # Holds two numbers per sentence: the hash of the sentence, and the hash of its question's
    # answer.
    entries = array("Q")
    num_contexts = Counter[int]()
    for question, answer in zip(questions, answers, strict=True):
        key = sentence_hash("".join([*question.context, *question.rest]))
        if key in distinct:
            continue
        distinct.add(key)
        in_context = {*map(sentence_hash, question.context)}
        num_contexts.update(in_context)
        for sentence in {*in_context, *map(sentence_hash, question.rest)}:
            entries.extend([sentence, text_hash(answer)])
    repeated = {sentence for sentence, count in num_contexts.items() if count > 1}
    shared = shared_parts(entries, len(distinct), FEW)
    return SharedParts(shared.hashes | repeated, shared.ambiguous - repeated)


def shared_phrases(questions: Iterable[Sequence[str]], answers: Iterable[str]) -> SharedParts:
    """Finds the phrases that many questions share, by the rules of `shared_parts`.

    Each question is given as a list of words.
    """
    distinct = dict(zip(map(tuple, questions), map(text_hash, answers), strict=True))
    entries = array("Q")
    for words, answer in distinct.items():
        for phrase in {*phrase_hashes(words)}:
            entries.extend([phrase, answer])
    return shared_parts(entries, len(distinct), SEVERAL)


def shared_parts(entries: Sequence[int], num_questions: int, least: int) -> SharedParts:
    """Finds the parts (sentences or phrases) that occur in several different questions.

    A part counts if `least` questions have it and their answers are not all equal. Questions with
    one and the same answer may be versions of one question. Their common part counts only if there
    are at least `MANY` of them, or if they are at least `FEW` and over half of all questions.

    Args:
        entries: for each part of each question, the part's hash followed by the hash of the
            question's answer.
        least: the number of questions that makes a part shared if their answers are not all equal.
    """
    parts, answers = np.array(entries, np.uint64).reshape(-1, 2).T
    unique, first, ids, counts = np.unique(
        parts, return_index=True, return_inverse=True, return_counts=True
    )
    has_other_answer = np.bincount(ids, answers != answers[first][ids]) > 0
    is_common = (counts >= MANY) | ((counts >= FEW) & (counts > num_questions / 2))
    is_shared = is_common | (has_other_answer & (counts >= least))
    is_ambiguous = is_common & ~has_other_answer
    return SharedParts(set(unique[is_shared].tolist()), set(unique[is_ambiguous].tolist()))


def phrase_hashes(words: Sequence[str]) -> list[int]:
    return [text_hash(" ".join(words[i : i + PHRASE])) for i in range(len(words) - PHRASE + 1)]


def distinctive_mask(words: Sequence[str], phrases: Collection[int]) -> list[bool]:
    """Returns a mask over the words that is False inside the boilerplate `phrases`.

    If the question consists only of shared phrases, all words are marked True.
    """
    mask = [True] * len(words)
    for i, phrase in enumerate(phrase_hashes(words) if phrases else ()):
        if phrase in phrases:
            mask[i : i + PHRASE] = [False] * PHRASE
    return mask if any(mask) else [True] * len(words)
