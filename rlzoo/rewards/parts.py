"""Built-in reward functions, such as format rewards and length penalties.

Each has the interface of `rlzoo.rewards.base.Reward` and scores every response independently. NaN
means that a function does not apply to a response. Weights are set in the configuration
(docs/rewards.md).
"""

import math
import re
import unicodedata
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.rewards.base import Scores, Verdict
from rlzoo.rewards.inputs import with_opening_tag
from rlzoo.rewards.math.extraction import ENDS_ON_LINE, closed_boxes
from rlzoo.rewards.math.languages import split_words
from rlzoo.rewards.threads import wait_for
from rlzoo.types import Prompt
from rlzoo.utils.values import AtLeast1, ShareAbove0, Text

Prompts = Sequence[Prompt]
Texts = Sequence[str]
Truncated = Sequence[bool]
# The two ends of a length-dependent reward: its value for an empty response, and for a response
# with `max_length` tokens.
Range = tuple[float, float]
# A price opens no formula: the next dollar sign begins a price or formula, as in "$5 or $6".
_FORMULAS = re.compile(
    r"\\[\\$]|\$\$[^$]*\$\$|\$(?!\d[^$]*(?:\$\d|\s\$[a-zA-Z\\]))[^$]*\$|\\[A-Za-z]+"
)
_HASHES = re.compile(r"#### (-?[0-9.,]+)")


def by_response[F: Callable[..., object]](function: F) -> F:
    """Marks a reward that scores each response independently of the others."""
    setattr(function, "by_response", True)  # noqa: B010 (mypy does not know the attribute)
    return function


@by_response
def boxed(prompts: Prompts, texts: Texts, truncated: Truncated) -> list[float]:
    r"""Gives 1 if a response has a closed, non-empty `\boxed{...}`, else 0."""
    return [float(bool(closed_boxes(text))) for text in texts]


@by_response
def environment(
    prompts: Prompts, texts: Texts, truncated: Truncated, *, environments: Sequence[Any]
) -> list[float]:
    """Calls `get_reward` on each response's environment, and returns the results."""
    return [wait_for(instance.get_reward()) for instance in environments]


@by_response
def think_tags(prompts: Prompts, texts: Texts, truncated: Truncated) -> list[float]:
    """Gives 1 if a response has `</think>` on a line of its own exactly once, else 0.

    This follows open-rs (arXiv:2503.16219, src/open_r1/rewards.py). The opening tag is not
    required, because it may be part of the prompt template. Other models' tags for the end of
    thinking count too, and special tokens need no line of their own.
    """
    return [float(len(ENDS_ON_LINE.findall(text)) == 1) for text in texts]


@by_response
def cosine(
    prompts: Prompts,
    texts: Texts,
    truncated: Truncated,
    *,
    lengths: Sequence[int],
    verdicts: Sequence[Verdict],
    max_length: AtLeast1,
    right: Range = (1.0, 0.5),
    wrong: Range = (-1.0, -0.5),
) -> list[float]:
    """Scales the reward with the response's length, along half a cosine (arXiv:2502.03373).

    Short correct responses get more than long ones, and short wrong responses get less than long
    ones. The reward is constant beyond `max_length` tokens, and NaN for unverifiable responses.
    """
    shares = [min(1.0, length / max_length) for length in lengths]
    return _cosine_by_verdict(shares, verdicts, right, wrong)


@by_response
def cosine_as_released(
    prompts: Prompts,
    texts: Texts,
    truncated: Truncated,
    *,
    verdicts: Sequence[Verdict],
    max_length: AtLeast1 = 3584,
    right: Range = (1.0, 0.5),
    wrong: Range = (0.0, -0.5),
) -> list[float]:
    """Computes the `cosine` reward as the code of open-rs does, which differs from its paper.

    That code trained Open-RS3 (arXiv:2503.16219, src/open_r1/rewards.py).

    Lengths are counted in characters, though the limit is meant in tokens. The cosine continues
    beyond the limit, so a correct response of twice the limit gets as much as an empty one. Long
    wrong responses get less than short ones. open-rs gives 1 if the reference answer does not
    parse; this function gives NaN.
    """
    shares = [len(text) / max_length for text in texts]
    return _cosine_by_verdict(shares, verdicts, right, wrong)


def _cosine_by_verdict(
    shares: Sequence[float], verdicts: Sequence[Verdict], correct: Range, wrong: Range
) -> list[float]:
    ranges = {Verdict.RIGHT: correct, Verdict.WRONG: wrong, Verdict.UNVERIFIABLE: (math.nan,) * 2}
    return [half_cosine(s, *ranges[v]) for s, v in zip(shares, verdicts, strict=True)]


def half_cosine(share: float, first: float, last: float) -> float:
    """Interpolates from `first` to `last` along half a cosine, as `share` goes from 0 to 1."""
    return last + (first - last) * (1 + math.cos(math.pi * share)) / 2


@by_response
def soft_overlong(
    prompts: Prompts,
    texts: Texts,
    truncated: Truncated,
    *,
    lengths: Sequence[int],
    max_length: AtLeast1,
    buffer: ShareAbove0 = 0.2,
) -> list[float]:
    """Applies DAPO's `soft_overlong_penalty`, with `buffer` as a share of `max_length`."""
    tokens = max(1, round(buffer * max_length))
    return soft_overlong_penalty(torch.tensor(lengths), max_length, tokens).tolist()


def soft_overlong_penalty(lengths: Tensor, max_length: int, buffer: int) -> Tensor:
    """Returns DAPO's overlong penalty for each response, [N] in [-1, 0].

    The penalty is 0 up to max_length - buffer tokens, and then falls linearly to -1 at max_length
    (arXiv:2503.14476 Eq. 13).

    Args:
        lengths: [N] the number of tokens of each response.
        max_length: the length limit, in tokens.
        buffer: the number of tokens before the limit over which the penalty grows; 0 turns it off.
    """
    if buffer == 0:
        return lengths.float() * 0
    return ((max_length - buffer - lengths.float()) / buffer).clamp(-1, 0)


@by_response
def repetition(
    prompts: Prompts, texts: Texts, truncated: Truncated, *, ngram: AtLeast1 = 3
) -> list[float]:
    """Penalizes a response by the share of its word n-grams that repeat an earlier one.

    The score is in [-1, 0] (arXiv:2502.03373; open-r1 uses 3 words). `split_words` defines what
    counts as a word in Chinese.
    """
    return [-repeated_share(split_words(text.lower()), ngram) for text in texts]


def repeated_share(words: Sequence[str], ngram: int) -> float:
    """Returns the share of n-grams that repeat an earlier one, or 0 if there are no n-grams."""
    ngrams = list(zip(*(words[start:] for start in range(ngram)), strict=False))
    return 1 - len(set(ngrams)) / len(ngrams) if ngrams else 0.0


@by_response
def language(
    prompts: Prompts, texts: Texts, truncated: Truncated, *, script: Text = "latin"
) -> list[float]:
    """Gives the share of a response's letters that belong to a writing system, such as Latin.

    A response without letters gets NaN.

    Formulas between dollar signs and LaTeX commands do not count. This follows the language
    consistency reward of DeepSeek-R1 (arXiv:2501.12948 section 2.3.2), which counts words.

    Args:
        script: the first word of the letters' Unicode names: latin, cjk, cyrillic, arabic, ...
    """
    check_script(script)
    shares = []
    for text in texts:
        scripts = [script_of(letter) for letter in _FORMULAS.sub(" ", text) if letter.isalpha()]
        shares.append(scripts.count(script.lower()) / len(scripts) if scripts else math.nan)
    return shares


@cache
def script_of(letter: str) -> str:
    return unicodedata.name(letter, "").partition(" ")[0].lower()


@cache
def check_script(script: str) -> None:
    letters = filter(str.isalpha, map(chr, range(0x20000)))
    if all(unicodedata.name(letter, "").partition(" ")[0] != script.upper() for letter in letters):
        raise UserError(
            f"script={script}: unknown script (no Unicode letter name starts with this word). Use"
            " latin, cjk, cyrillic, arabic, devanagari or similar."
        )


@by_response
def strict_match(prompts: Prompts, texts: Texts, truncated: Truncated) -> Scores:
    """Gives 1 if the last `#### NUMBER` matches the reference answer as a string.

    Other responses get 0. This equals the score of verl's GSM8K examples
    (verl/utils/reward_score/gsm8k.py). Commas do not matter, but `#### $18`, `####18`, `#### 18.`
    and `#### 18.00` are wrong if 18 is correct.
    """
    matches = [_HASHES.findall(text) for text in texts]
    answers = [numbers[-1].replace(",", "") if numbers else None for numbers in matches]
    references = [[x.replace(",", "") for x in prompt.accepted_answers] for prompt in prompts]
    correct = torch.tensor([a in b for a, b in zip(answers, references, strict=True)])
    return Scores(correct.float(), correct.char(), answers)


@by_response
def leading_number(prompts: Prompts, texts: Texts, truncated: Truncated) -> Scores:
    """Gives 1 if a response's leading digits equal the reference answer, else 0."""
    matches = [
        re.match(r"\s*([0-9]+)", text)
        for text in map(with_opening_tag, prompts, texts, strict=True)
    ]
    answers = [match[1] if match else None for match in matches]
    correct = torch.tensor([a in p.accepted_answers for a, p in zip(answers, prompts, strict=True)])
    return Scores(correct.float(), correct.char(), answers)
