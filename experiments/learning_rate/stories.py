"""A task with long responses: a story that stays with three given things from start to end."""

import itertools
import re
from typing import Any

ANIMALS = ("cat", "dog", "horse", "rabbit", "bear", "wolf", "frog", "goat", "duck", "lion")
PEOPLE = ("farmer", "doctor", "sailor", "queen", "baker", "teacher", "pilot", "painter")
OBJECTS = ("boat", "key", "hat", "clock", "apple", "ladder", "candle", "map", "drum", "coin")
QUESTION = "Write a long story about the {}, the {} and the {}."
NUM_PASSAGES = 3
PASSAGE_WORDS = 42  # so that the last passage ends near token 150


def story_rows() -> list[dict[str, Any]]:
    return [
        {"question": QUESTION.format(*things), "things": list(things)}
        for things in itertools.product(ANIMALS, PEOPLE, OBJECTS)
    ]


def story_score(text: str, things: list[str]) -> float:
    """The share of the things that a passage names, as a mean over the passages, times the share of
    word triples that are no repetition. So neither a short story nor a list of the things pays."""
    words = re.findall(r"[a-z]+", text.lower())
    starts = range(0, NUM_PASSAGES * PASSAGE_WORDS, PASSAGE_WORDS)
    passages = [words[start : start + PASSAGE_WORDS] for start in starts]
    named = [thing in passage for passage in passages for thing in things]
    triples = list(zip(words, words[1:], words[2:], strict=False))
    return sum(named) / len(named) * len(set(triples)) / max(len(triples), 1)


def stays_on_topic(completions: list[str], things: list[list[str]], **_: Any) -> list[float]:
    return [story_score(*pair) for pair in zip(completions, things, strict=True)]
