"""A curation stage that removes questions that are in evaluation sets.

Matching n-grams finds copies, but only a tenth of the questions that a language model reworded. A
reworded question keeps its answer, its numbers and some of its rare words, and comparing these
finds most such questions (experiments/benchmarks/README.md has the figures).
"""

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import compress, islice
from typing import Any, NamedTuple

import numpy as np
from datasets import Dataset
from scipy.sparse import csr_matrix

from rlzoo.cli.curate.duplicates import (
    answer_key,
    answer_keys,
    background_rows,
    is_number,
    ngrams,
    split_questions,
    words,
)
from rlzoo.cli.curate.shared_text import (
    SENTENCE_END,
    distinctive_mask,
    shared_phrases,
    shared_sentences,
    split_question,
)
from rlzoo.cli.curate.stage import cells, short
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.utils.introspection import checked
from rlzoo.utils.signatures import call_signature

NGRAM = 5  # words in an n-gram
# A question is a copy if it contains at least this share of an evaluation question's n-grams.
COPIED = 0.5
# A training question counts as a rewording of an evaluation question if both have the same
# reference answer and similar texts. This constant sets the n-gram test for similarity: the
# training question must contain at least this share of the evaluation question's n-grams, for
# example from a formula. Alternatively, the texts may pass the word-overlap test, by reaching all
# three thresholds below.
PARTLY_COPIED = 0.2
# To count as a rewording by word overlap rather than by n-grams, two questions must have at least
# this share of their numbers in common.
SAME_NUMBERS = 0.75
# To count as a rewording by word overlap, two questions must share words that make up at least this
# fraction of each question's total word weight. A word's weight is its inverse document frequency.
SAME_WEIGHT = 0.2
# To count as a rewording by word overlap, two questions must share words whose inverse document
# frequencies sum to at least this value. The probability of sharing such rare words by accident is
# e^-15.
MIN_WEIGHT = 15.0
# Sentences of at most this many characters are also compared as a whole, since they may have too
# few words to form an n-gram.
MAX_SHORT_CHARS = 80
QUESTIONS_AT_ONCE = 512


class Match(NamedTuple):
    """An evaluation question that a training question repeats."""

    prompt: Prompt  # the question of the evaluation set
    # True if the training question copies the evaluation question, False if it rewords it. COPIED
    # sets the threshold.
    is_copy: bool


class Features(NamedTuple):
    ngrams: set[str]
    numbers: set[str]
    words: set[str]  # includes numbers, but no single letters


def features(question: str, phrases: Collection[int] = ()) -> Features:
    """Extracts the n-grams, numbers and words by which a question is compared.

    N-grams and words that lie wholly within the shared `phrases` are left out.
    """
    tokens = words(question)
    mask = distinctive_mask(tokens, phrases)
    return Features(
        ngrams(tokens, NGRAM, mask),
        # The number 1 is ignored, because a rewording may write it as "a".
        {token for token in tokens if is_number(token) and token != "1"},
        {token for token in compress(tokens, mask) if len(token) > 1 or is_number(token)},
    )


def short_sentences(question: str) -> set[str]:
    """Returns the short sentences of a question, each as its normalized words.

    Such a sentence may be a whole evaluation question that has fewer words than an n-gram.
    """
    sentences = SENTENCE_END.split(question)
    return {" ".join(words(x)) for x in sentences if len(x) <= MAX_SHORT_CHARS} - {""}


class EvaluationIndex:
    """An index of Q evaluation questions, for finding training questions that repeat them.

    Args:
        prompts: [Q] the evaluation questions.
        background: a sample of other questions, used to estimate how rare each word is.
        phrases: the hashes of phrases that many evaluation questions share. They are ignored, since
            they are no evidence of a copy.
    """

    def __init__(
        self, prompts: Sequence[Prompt], background: Iterable[str], phrases: Collection[int]
    ) -> None:
        self.prompts = prompts
        keys = [answer_key(prompt.answer) for prompt in prompts]
        self.answer_ids = {key: i for i, key in enumerate(dict.fromkeys(keys))}
        self.answers = np.array([self.answer_ids[key] for key in keys])  # [Q]
        questions = [features(prompt.question, phrases) for prompt in prompts]
        documents = [q.words for q in questions] + [features(text).words for text in background]
        count = Counter(word for document in documents for word in document)
        self.weight = {word: math.log(len(documents) / n) for word, n in count.items()}
        self.vocabularies = [
            {name: i for i, name in enumerate(dict.fromkeys(n for q in questions for n in q[kind]))}
            for kind in range(len(Features._fields))
        ]
        by_ngram, by_number, by_word = self.matrices(questions)
        weights = np.array([self.weight[word] for word in self.vocabularies[2]], np.float32)
        by_weight = by_word.multiply(weights)
        self.ngrams, self.numbers, self.words = (
            matrix.T.tocsr() for matrix in (by_ngram, by_number, by_weight)
        )
        self.num_ngrams, self.num_numbers, self.weights = (
            np.asarray(matrix.sum(1)).ravel() for matrix in (by_ngram, by_number, by_weight)
        )  # each of these three arrays has one entry per evaluation question

    def matrices(self, questions: Sequence[Features]) -> list[Any]:
        """Returns three 0/1 matrices that mark each question's n-grams, numbers and words.

        Each has the shape [questions, features], with a column only for the features that occur
        in an evaluation question.
        """
        return [
            incidence([question[kind] for question in questions], vocabulary)
            for kind, vocabulary in enumerate(self.vocabularies)
        ]

    def matches(
        self, questions: Sequence[str], answers: Sequence[str | None]
    ) -> list[Match | None]:
        """Returns, for each question, the evaluation question that it repeats, or None.

        If several match, the most similar one is chosen. A copy always counts as more similar than
        a rewording.
        """
        batch = [features(question) for question in questions]
        for question, own in zip(questions, batch, strict=True):
            own.ngrams.update(short_sentences(question))
        by_ngram, by_number, by_word = self.matrices(batch)
        shares = (by_ngram @ self.ngrams).toarray() / self.num_ngrams  # [B, Q]
        common = (by_number @ self.numbers).toarray()
        union = np.array([[len(f.numbers)] for f in batch]) + self.num_numbers - common
        weight = (by_word @ self.words).toarray()
        weights = [[sum(self.weight.get(word, 0) for word in f.words)] for f in batch]
        larger = np.maximum(np.array(weights), self.weights)
        ids = np.array([self.answer_ids.get(answer_key(answer or ""), -1) for answer in answers])
        same_answer = ids[:, None] == self.answers
        same_words = (
            (common >= SAME_NUMBERS * union)
            & (weight >= SAME_WEIGHT * larger)
            & (weight >= MIN_WEIGHT)
        )
        is_copy = shares >= COPIED
        is_match = is_copy | (same_answer & ((shares >= PARTLY_COPIED) | same_words))
        candidates = np.where(is_copy.any(1, keepdims=True), is_copy, is_match)
        similarity = shares + weight / (1 + larger)
        best = np.where(candidates, similarity, -1).argmax(1)  # [B]
        return [
            Match(self.prompts[q], bool(is_copy[i, q])) if is_match[i, q] else None
            for i, q in enumerate(best)
        ]


def incidence(sets: Sequence[set[str]], vocabulary: Mapping[str, int]) -> csr_matrix:
    """Returns a sparse 0/1 matrix [sets, vocabulary] that marks the members of each set."""
    columns = [[vocabulary[name] for name in names if name in vocabulary] for names in sets]
    ends = np.cumsum([0, *map(len, columns)])
    indices = np.fromiter((column for row in columns for column in row), np.int32, ends[-1])
    return csr_matrix((np.ones(ends[-1], np.float32), indices, ends), (len(sets), len(vocabulary)))


def file_suite(settings: Mapping[str, Any]) -> FilePrompts:
    """Builds an evaluation set of all questions in a file, from the settings of `data=file`."""
    others = {key: value for key, value in settings.items() if key != "path"}
    if unknown := others.keys() - call_signature(FilePrompts).parameters.keys():
        raise UserError(f"Unknown setting data.{min(unknown)} for a data file. Check its spelling.")
    return FilePrompts(None, **{"test_path": settings.get("path"), **others})


def load_suite(name: str, suite: PromptSource | Mapping[str, Any]) -> Sequence[Prompt]:
    """Loads the test questions of an evaluation set.

    Error messages are rewritten to name the settings of `rlzoo curate` instead of `data.*`.
    """
    try:
        source = file_suite(suite) if isinstance(suite, Mapping) else suite
        return source.load("test")
    except UserError as error:
        settings = re.compile(r"(?<![\w./-])data\.(?:test_(?=path))?(\w+)")
        message = settings.sub(rf"curate.overlap.suites.{name}.\1", str(error))
        raise UserError(
            f"{message} Or remove this evaluation set: ~curate.overlap.suites.{name}."
        ) from error


@checked
class Overlap:
    """A curation stage that removes training questions that also occur in evaluation sets.

    The thresholds at the top of this module define what counts as a copy or a rewording. A match
    must also hold without the text that many training questions share, so a common instruction
    alone removes no question.

    Args:
        suites: the evaluation sets by name. Each is a `PromptSource`, whose test split is compared,
            or the settings of a file, such as `{"path": "benchmark.jsonl"}`.
        reworded: whether to remove reworded questions too, not only copies. In a test on 2,000
            GSM8K questions, the stage removed 5 by mistake.
    """

    def __init__(self, suites: Mapping[str, Any], *, reworded: bool = True) -> None:
        if not suites:
            raise UserError(
                "The overlap stage has no evaluation sets in `suites`. Add one, or remove the "
                "stage: ~curate.overlap."
            )
        self.suites = suites
        self.reworded = reworded

    def __call__(self, rows: Dataset) -> list[str | None]:
        prompts = list[Prompt]()
        # Hashes of the sentences and phrases that many questions of an evaluation set share. Such
        # text is no evidence of a copy.
        shared = set[int]()
        phrases = set[int]()
        for name, source in self.suites.items():
            loaded = load_suite(name, source)
            questions = [split_question(prompt.question, prompt.turns) for prompt in loaded]
            answers = [answer_key(prompt.answer) for prompt in loaded]
            shared |= shared_sentences(questions, answers).hashes
            tokens = (words(question.without(shared)) for question in questions)
            phrases |= shared_phrases(tokens, answers).hashes
            prompts += [replace(prompt, id=f"{name}/{prompt.id}") for prompt in loaded]
        prompts = [
            replace(prompt, question=split_question(prompt.question, prompt.turns).without(shared))
            for prompt in prompts
        ]
        index = EvaluationIndex(prompts, background_rows(rows)["question"], phrases)
        matches = find_matches(index, rows, shared)
        why: list[str | None] = []
        for match in confirm_matches(matches, rows, prompts, shared, phrases):
            if match is None or not (match.is_copy or self.reworded):
                why.append(None)
                continue
            verb = "copies" if match.is_copy else "rewords"
            suite = match.prompt.id.partition("/")[0]
            why.append(f"{verb} a question of {suite}: {short(match.prompt.question)}")
        return why


def find_matches(index: EvaluationIndex, rows: Dataset, shared: set[int]) -> list[Match | None]:
    """Returns the evaluation question that each row repeats, or None if it repeats none.

    The `shared` sentences, which many questions have in common, are ignored.
    """
    texts = (question.without(shared) for question in split_questions(rows, "overlap"))
    pairs = zip(texts, cells(rows, "answer"), strict=True)
    matches: list[Match | None] = []
    while batch := list(islice(pairs, QUESTIONS_AT_ONCE)):
        matches += index.matches(*zip(*batch, strict=True))
    return matches


def confirm_matches(
    matches: Sequence[Match | None],
    rows: Dataset,
    prompts: Sequence[Prompt],
    shared: set[int],
    phrases: set[int],
) -> list[Match | None]:
    """Discards train/test matches that are caused only by boilerplate.

    A discarded match is replaced by None. Boilerplate is text that many training questions share,
    such as an instruction that only a few evaluation questions have.

    Args:
        prompts: the evaluation questions.
        shared, phrases: the hashes of the sentences and phrases that the evaluation questions
            share.
    """
    matched = [i for i, match in enumerate(matches) if match]
    if not matched:
        return [*matches]
    background = background_rows(rows)
    questions = [*split_questions(background, "shared sentences")]
    answers = answer_keys(background)
    all_shared = shared | shared_sentences(questions, answers).hashes
    tokens = (words(question.without(all_shared)) for question in questions)
    phrases = phrases | shared_phrases(tokens, answers).hashes
    own = [
        replace(p, question=split_question(p.question, None).without(all_shared)) for p in prompts
    ]
    index = EvaluationIndex(own, background["question"], phrases)
    # Each training question is compared with the evaluation questions twice. The first pass removes
    # the evaluation set's boilerplate sentences from it; the second also removes the training
    # set's. The first pass is needed because an evaluation question that consists only of
    # boilerplate keeps its whole text.
    results = [find_matches(index, rows.select(matched), x) for x in (shared, all_shared)]
    confirmed: list[Match | None] = [None] * len(matches)
    for i, *pair in zip(matched, *results, strict=True):
        if (match := matches[i]) and any(pair):
            is_copy = match.is_copy and any(x.is_copy for x in pair if x)
            confirmed[i] = match._replace(is_copy=is_copy)
    return confirmed
