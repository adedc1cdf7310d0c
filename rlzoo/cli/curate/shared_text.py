"""Finds the sentences that questions share, such as an instruction, which tell none apart."""

import re
from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from rlzoo.data.messages import message_text
from rlzoo.types.prompts import text_hash

FEW = 3  # questions that share a sentence at least
MANY = 20  # that share it, from which on they are not taken for versions of one question
FIGURE = re.compile(r"\[asy\].*?\[/asy\]|!\[[^\]]*\]\([^)]*\)", re.DOTALL)
SENTENCE_END = re.compile(r"(?<=[.?!:]\s)|(?<=[\n。？！：])")


class Question(NamedTuple):
    system: list[str]  # sentences of the system prompt
    rest: list[str]  # of all other messages

    def without(self, shared: set[int]) -> str:
        """The text without the shared sentences; all of it if it has no others."""
        sentences = [*self.system, *self.rest]
        own = "".join(x for x in sentences if sentence_hash(x) not in shared)
        return own if own.strip() else "".join(sentences)


def split_question(question: str, turns: Sequence[Mapping[str, Any]] | None) -> Question:
    """The sentences of a question, or of its chat if it has one, without figures."""
    split = Question([], [])
    for turn in turns or [{"role": "user", "content": question}]:
        text = FIGURE.sub(" ", f"{message_text(turn)}\n")
        sentences = split.system if turn["role"] == "system" else split.rest
        sentences += filter(None, SENTENCE_END.split(text))
    return split


def sentence_hash(sentence: str) -> int:
    return text_hash("".join(sentence.lower().split()))


def shared_sentences(questions: Iterable[Question], answers: Iterable[str]) -> set[int]:
    """The hashes of the sentences that several different questions have, unless these may be
    versions of one question: a few of all, with one answer, and not in their system prompts."""
    distinct = set[int]()
    entries = array("Q")  # of each sentence: its hash, its answer's, whether a system prompt has it
    for question, answer in zip(questions, answers, strict=True):
        key = sentence_hash("".join([*question.system, *question.rest]))
        if key in distinct:
            continue
        distinct.add(key)
        in_system = {*map(sentence_hash, question.system)}
        for sentence in {*in_system, *map(sentence_hash, question.rest)}:
            entries.extend([sentence, text_hash(answer), sentence in in_system])
    sentences, answer_hashes, is_system = np.array(entries, np.uint64).reshape(-1, 3).T
    unique, first, ids, counts = np.unique(
        sentences, return_index=True, return_inverse=True, return_counts=True
    )
    has_other_answer = np.bincount(ids, answer_hashes != answer_hashes[first][ids]) > 0
    is_common = has_other_answer | (counts >= MANY) | (counts > len(distinct) / 2)
    is_shared = ((counts >= FEW) & is_common) | (np.bincount(ids, is_system > 0) > 1)
    return set(unique[is_shared].tolist())
