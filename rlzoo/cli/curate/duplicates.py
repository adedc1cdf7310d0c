"""Curation stages that remove questions that repeat an earlier row."""

import json
import logging
import re
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import islice
from typing import Any

import numpy as np
import xxhash
from datasets import Dataset
from numpy.typing import NDArray
from scipy.sparse import coo_matrix
from scipy.sparse.csgraph import connected_components

from rlzoo.cli.curate.shared_text import (
    FIGURE,
    MANY,
    SENTENCE_END,
    Question,
    SharedParts,
    distinctive_mask,
    sentence_hash,
    shared_phrases,
    shared_sentences,
    split_question,
)
from rlzoo.cli.curate.stage import cells, optional_cells, short
from rlzoo.data.lazy import first_occurrences
from rlzoo.rewards.math.spelling import normalise, number
from rlzoo.types.prompts import text_hash
from rlzoo.utils.optional_packages import import_optional
from rlzoo.utils.values import AtLeast1, ShareAbove0

log = logging.getLogger(__name__)

Array = NDArray[Any]

# The length of a MinHash sketch. It estimates the Jaccard index with an error of about 0.04.
NUM_PERMUTATIONS = 128
# Above this Jaccard index, datasketch would choose a single LSH band, which it refuses.
MAX_LSH_THRESHOLD = 0.98
PAIRS_AT_ONCE = 1 << 16
# Two questions are near duplicates only if they have the same numbers and the same operators.
OPERATORS = {"+", "*", "<", ">", "le", "ge", "ne", "not"}
# "-" and "^" count as operators only between two operands, so not in "x-axis" or "90^\circ". "/" is
# never counted, because a division can be written in many ways. "6/2" still differs from "6*2",
# because "*" is counted.
INFIX_OPERATORS = {"-", "^"}

# About this many rows are sampled to find shared phrases and to estimate how rare each word is.
NUM_BACKGROUND = 20_000

# The following patterns and tables split a question into normalized words.

# Matches LaTeX commands that affect only appearance or grouping.
_LAYOUT = re.compile(
    r"\\(?:left|right|[bB]igg?[lrm]?|displaystyle|text(?:bf|it|rm)?|math(?:rm|bf|it)|mbox|q?quad)"
    r"(?![a-z])|\\(?:begin|end)\{\w+\*?\}|\\[,;:! \\]|[${}~]"
)
_THOUSANDS = re.compile(r"(?<=\d)(?:,|\{,\}|\\,|,\\!)(?=\d{3}(?!\d))")
_EXPONENT = re.compile("[⁻⁰¹²³⁴-⁹]+")
_FRACTION_SIGN = re.compile("[¼-¾⅐-⅞]")
_ZEROS = re.compile(r"(?<=\d)\.0+(?!\d)")
_SHORT_FRACTION = re.compile(r"(frac)\s*(\d)\s*(\d)(?!\d)")
# Thai, Japanese and Chinese are written without spaces, so each character counts as a word.
_UNSPACED = r"\u0e01-\u0e4e\u3040-\u30ff\u3400-\u9fff"
_LETTER = rf"[^\W\d_{_UNSPACED}]"
# Indic scripts write vowels as combining marks, which `\w` does not match.
_MARKS = "".join(x for x in map(chr, range(0x900, 0xE00)) if unicodedata.category(x)[0] == "M")
_WORD = rf"{_LETTER}+(?:[{_MARKS}]{_LETTER}*)*"
_TOKEN = re.compile(rf"\d+(?:\.\d+)?|{_WORD}|[-+*/=<>^!|,;×·≤≥≠{_UNSPACED}]")
_SPELLINGS = {"dfrac": "frac", "tfrac": "frac", "cfrac": "frac", "times": "*", "cdot": "*"}
_SPELLINGS |= {"leq": "le", "leqslant": "le", "geq": "ge", "geqslant": "ge", "neq": "ne"}
_SPELLINGS |= {"×": "*", "·": "*", "≤": "le", "≥": "ge", "≠": "ne", "lt": "<", "gt": ">"}
# The list omits "one", which may be a pronoun and not a number.
_UP_TO_19 = (
    "two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen"
    " seventeen eighteen nineteen"
)
_TENS = "twenty thirty forty fifty sixty seventy eighty ninety"
_NUMBERS = {word: value for value, word in enumerate(_UP_TO_19.split(), start=2)}
_NUMBERS |= {word: 10 * value for value, word in enumerate(_TENS.split(), start=2)}
_TENS_AND_ONE = re.compile(rf"\b({'|'.join(_TENS.split())})-one\b")


def words(question: str) -> list[str]:
    r"""Splits a question into lower-case words, numbers and signs, in their original order.

    Spellings are normalized: 12,000 becomes 12000, ninety-three becomes 93 and \dfrac becomes frac.
    Pictures, dollar signs, braces and spacing are removed.
    """
    text = _EXPONENT.sub(r"^\g<0>", FIGURE.sub(" ", question))
    text = _FRACTION_SIGN.sub(r" \g<0>", text)
    text = unicodedata.normalize("NFKC", text).lower().replace("\u2212", "-")
    text = _SHORT_FRACTION.sub(r"\1 \2 \3", _THOUSANDS.sub("", text))
    text = _ZEROS.sub("", _LAYOUT.sub(" ", text))
    text = _TENS_AND_ONE.sub(lambda match: str(_NUMBERS[match[1]] + 1), text)
    tokens = [_SPELLINGS.get(token, token) for token in _TOKEN.findall(text)]
    if not _NUMBERS.keys().isdisjoint(tokens):
        tokens = list(numbers_in_digits(tokens))
    return [token for token in tokens if token not in ",;"]


def numbers_in_digits(tokens: Sequence[str]) -> Iterator[str]:
    """Yields the tokens, converting number words below 1,000 (except "one") to digits.

    For example, "two hundred five" becomes 205.
    """
    # The value of the spelled-out number that is being read, or None outside a number.
    total: int | None = None
    for token, following in zip(tokens, [*tokens[1:], ""], strict=True):
        value = _NUMBERS.get(token)
        if total is not None:
            if token == "hundred" and total < 10:
                total *= 100
                continue
            if token == "-" and total % 10 == 0 and _NUMBERS.get(following, 10) < 10:
                continue
            if value is not None and total % (100 if value >= 10 else 10) == 0 and total > 10:
                total += value
                continue
            yield str(total)
        total = value
        if value is None:
            yield token
    if total is not None:
        yield str(total)


def is_number(word: str) -> bool:
    return word[0].isdigit()


def numbers_and_operators(tokens: Sequence[str]) -> list[str]:
    """Returns a question's numbers and operators, sorted, for finding near duplicates.

    Two questions are near duplicates only if this result is equal for both.
    """
    found = [word for word in tokens if is_number(word) or word in OPERATORS]
    for left, sign, right in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if sign in INFIX_OPERATORS and is_operand(left) and is_operand(right):
            found.append(sign)
    return sorted(found)


def is_operand(word: str) -> bool:
    return is_number(word) or (len(word) == 1 and word.islower())


@lru_cache(maxsize=1 << 16)
def answer_key(answer: str) -> str:
    """Normalizes a reference answer so that equal answers get the same text: 0.5 becomes 1/2."""
    text = normalise(answer)
    value = number(text)
    return text if value is None else str(value)


def split_questions(rows: Dataset, task: str) -> Iterator[Question]:
    pairs = zip(cells(rows, "question", task), optional_cells(rows, "turns"), strict=True)
    return (split_question(question, turns and json.loads(turns)) for question, turns in pairs)


def background_rows(rows: Dataset) -> Dataset:
    """Returns about NUM_BACKGROUND evenly spaced rows, as a sample of the whole data set."""
    return rows.select(range(0, len(rows), max(1, len(rows) // NUM_BACKGROUND)))


def answer_keys(rows: Dataset) -> list[str]:
    return [answer_key(answer or "") for answer in cells(rows, "answer")]


def row_hashes(rows: Dataset) -> Array:
    """Returns each data row's `Prompt.row_hash`, as an array with one entry per row.

    The hash tells apart rows that have the same question but differ in their tools, in a column of
    system prompts, or in data that an environment reads.
    """
    return np.fromiter(
        (int(x or 0) for x in optional_cells(rows, "row_hash")), np.uint64, len(rows)
    )


def exact_duplicates(rows: Dataset) -> list[str | None]:
    """Removes questions that are identical to an earlier one.

    If two questions have the same answer, differences in case and white space are ignored. Rows
    that differ in their `row_hashes`, for example by their tools, are not duplicates.
    """
    answers = answer_keys(rows)
    keys = np.empty((2, len(rows)), np.uint64)
    for i, question in enumerate(cells(rows, "question", "exact duplicates")):
        plain = "".join(question.split()).lower()
        keys[:, i] = text_hash(question.strip()), text_hash(f"{plain} {answers[i]}")
    first = np.minimum(*map(first_occurrences, keys ^ row_hashes(rows)))  # [R]
    repeated = np.flatnonzero(first != np.arange(len(rows)))
    why: list[str | None] = [None] * len(rows)
    originals = rows[first[repeated].tolist()]["prompt_id"] if len(repeated) else ()
    for i, original in zip(repeated.tolist(), originals, strict=True):
        but = "" if answers[i] == answers[first[i]] else ", with another answer"
        why[i] = f"repeats a question{but}: that of {original}"
    return why


def near_duplicates(
    rows: Dataset, *, likeness: ShareAbove0 = 0.5, together: AtLeast1 = 3
) -> list[str | None]:
    """Removes questions that match an earlier one in numbers and answer, and nearly in text.

    Sentences and phrases that many questions share, such as an instruction, are ignored. Similarity
    is transitive: the first question of each connected group is kept. The MinHash sketches and the
    LSH bands come from datasketch. Its index needs several KB per row, so this function finds equal
    bands by sorting instead.

    Args:
        likeness: the smallest Jaccard index at which two questions count as similar.
        together: the number of words in the n-grams from which the Jaccard index is computed.

    Raises:
        UserError: datasketch is not installed.
    """
    purpose = "near_duplicates (~curate.near_duplicates removes this stage)"
    datasketch = import_optional("datasketch", "curate", purpose)
    sketches = np.empty((len(rows), NUM_PERMUTATIONS), np.uint32)
    # A hash of each row's numbers, operators and answer. Near duplicates must have equal hashes.
    exact = np.empty(len(rows), np.uint64)
    empty = datasketch.MinHash(NUM_PERMUTATIONS, hashfunc=xxhash.xxh32_intdigest)
    answers = answer_keys(rows)
    sentences = shared_sentences(split_questions(rows, "shared sentences"), answers)
    shared = sentences.hashes
    background = background_rows(rows)
    texts = (question.without(shared) for question in split_questions(background, "shared phrases"))
    phrases = shared_phrases(map(words, texts), answer_keys(background))
    for i, question in enumerate(split_questions(rows, "near duplicates")):
        tokens = words(question.without(shared))
        sketch = empty.copy()
        distinctive = ngrams(tokens, together, distinctive_mask(tokens, phrases.hashes))
        sketch.update_batch([ngram.encode() for ngram in distinctive])
        sketches[i] = sketch.hashvalues
        context = [x for x in question.context if sentence_hash(x) not in shared]
        counted = words("".join([*context, *question.rest]))
        exact[i] = text_hash(" ".join([*numbers_and_operators(counted), answers[i]]))
    bands = datasketch.MinHashLSH(min(likeness, MAX_LSH_THRESHOLD), NUM_PERMUTATIONS).hashranges
    exact ^= row_hashes(rows)
    first = first_of_group(sketches, exact, bands, likeness)
    differ = partial(differ_in_rest, together=together, likeness=likeness)
    keep_different_questions(first, rows, answers, shared, differ)
    remaining = np.flatnonzero(first == np.arange(len(rows)))
    warn_of_possible_copies(rows.select(remaining), exact[remaining], sentences, phrases)
    repeated = np.flatnonzero(first != np.arange(len(rows)))
    why: list[str | None] = [None] * len(rows)
    originals = rows[first[repeated].tolist()]["question"] if len(repeated) else ()
    for i, original in zip(repeated.tolist(), originals, strict=True):
        why[i] = f"nearly repeats a question: {short(original)}"
    return why


def warn_of_possible_copies(
    rows: Dataset, exact: Array, sentences: SharedParts, phrases: SharedParts
) -> None:
    """Warns about questions that were kept but may be duplicates.

    They may have been missed because their common text was ignored as boilerplate. Such
    questions have equal numbers and answers, and most of their text is in `SharedParts.ambiguous`.

    Args:
        rows: the R rows that `near_duplicates` keeps.
        exact: [R] the hash of each row's numbers, operators, answer and `row_hash`.
    """
    if not sentences.ambiguous and not phrases.ambiguous:
        return
    certain = [parts.hashes - parts.ambiguous for parts in (sentences, phrases)]
    first = first_occurrences(exact)
    candidates = np.flatnonzero(np.bincount(first)[first] > 1).tolist()
    groups = defaultdict[int, list[int]](list)
    for i, question in zip(candidates, split_questions(rows.select(candidates), ""), strict=True):
        num_compared = num_distinctive_words(question, sentences.hashes, phrases.hashes)
        if num_compared < num_distinctive_words(question, *certain) / 2:
            groups[first[i]].append(i)
    if copies := [group for group in groups.values() if len(group) > 1]:
        a, b = rows[max(copies, key=len)[:2]]["prompt_id"]
        log.warning(
            f"near_duplicates kept {sum(map(len, copies)):,} questions that may be duplicates, "
            f"such as {a} and {b}. They have the same numbers, answer and most of the same words "
            "as other questions, but those words are so common that they were treated as a shared "
            "instruction. If they are duplicates, remove them from the data."
        )


def num_distinctive_words(question: Question, sentences: set[int], phrases: set[int]) -> int:
    """Counts a question's words, excluding the boilerplate `sentences` and `phrases`."""
    return sum(distinctive_mask(words(question.without(sentences)), phrases))


def keep_different_questions(
    first: Array,
    rows: Dataset,
    answers: Sequence[str],
    shared: set[int],
    differ: Callable[[str, str], bool],
) -> None:
    """Clears the duplicate mark of rows that resemble an earlier row but ask something else.

    It changes `first` in place.

    A row leaves its group of near duplicates if its answer has no digit and its text differs from
    that of the rows kept so far. Unlike a number, an equal answer such as "yes" or "B" is no
    evidence that two questions ask the same.

    Args:
        first: [R] for each row, the index of the first row in its group; see `first_of_group`.
        shared: the hashes of the sentences to ignore, from `shared_sentences`.
    """
    grouped = np.flatnonzero(np.bincount(first)[first] > 1).tolist()
    doubtful = [i for i in grouped if not any(map(str.isdigit, answers[i]))]
    # For each group of near duplicates, the rows that are kept, as a mapping from row index to
    # text.
    kept = defaultdict[int, dict[int, str]](dict)
    for i, question in zip(doubtful, split_questions(rows.select(doubtful), ""), strict=True):
        text = question.without(shared)
        group = kept[first[i]]
        earlier = islice(group.items(), MANY)
        first[i] = next((j for j, other in earlier if not differ(text, other)), i)
        if first[i] == i:
            group[i] = text


def differ_in_rest(first: str, second: str, together: int, likeness: float) -> bool:
    """Returns whether two texts have some sentences in common but are otherwise dissimilar.

    An example is one passage with two different questions about it. `together` and `likeness` are
    the arguments of `near_duplicates`.
    """
    texts = [[tuple(words(x)) for x in SENTENCE_END.split(text)] for text in (first, second)]
    common = {*texts[0]} & {*texts[1]} - {()}
    rests = [[word for x in text if x not in common for word in x] for text in texts]
    if not common or not all(rests):
        return False
    a, b = (ngrams(rest, together, [True] * len(rest)) for rest in rests)
    return len(a & b) < likeness * len(a | b)


def ngrams(tokens: Sequence[str], size: int, mask: Sequence[bool]) -> set[str]:
    """Returns the n-grams of `tokens` that include at least one token marked in `mask`.

    A text with fewer than `size` tokens is returned whole, as a single n-gram.
    """
    starts = [i for i in range(len(tokens) - size + 1) if any(mask[i : i + size])]
    return {" ".join(tokens[i : i + size]) for i in starts or [0]}


def first_of_group(
    sketches: Array, exact: Array, bands: list[tuple[int, int]], likeness: float
) -> Array:
    """Groups similar rows, and returns for each row the index of its group's first row.

    Args:
        sketches: [R, NUM_PERMUTATIONS] MinHash values.
        exact: [R] hashes that must be equal in similar rows.
        bands: ranges of columns of `sketches`. Two rows are compared only if they are equal in a
            whole band.
    """
    pairs = []
    for start, end in bands:
        # One hash per row. Two rows get the same hash if they agree in `exact` (the hash of their
        # numbers, operators and answer) and in the MinHash columns of this LSH band.
        keys = exact.copy()
        with np.errstate(over="ignore"):
            for column in sketches[:, start:end].T:
                keys = (keys ^ column) * np.uint64(0x9E3779B97F4A7C15)
                keys ^= keys >> np.uint64(32)
        order = np.argsort(keys, kind="stable")
        neighbors = np.flatnonzero(keys[order[1:]] == keys[order[:-1]])
        for chunk in np.split(neighbors, range(PAIRS_AT_ONCE, len(neighbors), PAIRS_AT_ONCE)):
            a = order[chunk]
            b = order[chunk + 1]
            is_similar = (sketches[a] == sketches[b]).mean(1) >= likeness
            pairs.append((a[is_similar], b[is_similar]))
    a, b = map(np.concatenate, zip(*pairs, strict=True))
    graph = coo_matrix((np.ones(len(a), bool), (a, b)), (len(exact), len(exact)))
    return first_occurrences(connected_components(graph, directed=False)[1])
