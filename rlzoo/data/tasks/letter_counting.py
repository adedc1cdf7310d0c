"""Generated questions that ask how often a letter occurs in a word (docs/tasks.md).

The task is that of verl's recipe `char_count`. A solution compares each letter with the one that is
asked for, and then gives the count:

    How many n are there in word n-i-n-e?

    n = n.
    i != n.
    n = n.
    e != n.
    \\boxed{2} n in n-i-n-e.
"""

import hashlib
import random
import string
from dataclasses import dataclass
from itertools import islice

from rlzoo.data.tasks.splits import distinct_prompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1, Seed


@dataclass(frozen=True)
class Problem:
    """A word, and the letter to count in it."""

    letter: str
    word: str

    @classmethod
    def draw(cls, rng: random.Random, length: int) -> Problem:
        """Samples a word with `length` letters, and picks the letter to count.

        The correct count is uniform from 1 to `length`.
        """
        letter = rng.choice(string.ascii_lowercase)
        count = rng.randint(1, length)
        others = string.ascii_lowercase.replace(letter, "")
        letters = [letter] * count + rng.choices(others, k=length - count)
        rng.shuffle(letters)
        return cls(letter, "".join(letters))

    @property
    def spelled(self) -> str:
        """The word with hyphens between its letters, so that each letter is one token."""
        return "-".join(self.word)

    @property
    def question(self) -> str:
        return f"How many {self.letter} are there in word {self.spelled}?"

    @property
    def count(self) -> int:
        return self.word.count(self.letter)

    @property
    def solution(self) -> str:
        lines = []
        for letter in self.word:
            relation = "=" if letter == self.letter else "!="
            lines.append(f"{letter} {relation} {self.letter}.")
        lines.append(rf"\boxed{{{self.count}}} {self.letter} in {self.spelled}.")
        return "\n".join(lines)

    def to_prompt(self, chain_of_thought: bool = True) -> Prompt:
        digest = hashlib.blake2b(self.question.encode(), digest_size=6).hexdigest()
        return Prompt(
            id=f"letters-{digest}",
            question=self.question,
            answer=str(self.count),
            solution=self.solution if chain_of_thought else str(self.count),
            row={"letters": len(self.word)},
        )


@checked
class LetterCountingPrompts:
    """The data set that `data=letter_counting` selects: how often is a letter in a word?

    No question appears in two splits, or twice in one split.

    Args:
        num_train, num_val, num_test: the number of prompts in each split.
        seed: the random seed of the problems; the same seed gives the same prompts on any machine.
        min_letters, max_letters: the length of each word is sampled uniformly from this range.
        template: the prompt template; by default, nothing is added to the question.
        chain_of_thought: whether a solution compares the letters; otherwise it is the count alone.
    """

    def __init__(
        self,
        num_train: AtLeast1 = 9000,
        num_val: AtLeast1 = 1000,
        num_test: AtLeast1 = 1000,
        seed: Seed = 0,
        min_letters: AtLeast1 = 5,
        max_letters: AtLeast1 = 20,
        template: PromptTemplate | None = None,
        chain_of_thought: bool = True,
    ) -> None:
        if min_letters > max_letters:
            raise UserError(
                f"data.min_letters={min_letters} is greater than data.max_letters={max_letters}. "
                "Lower the first or raise the second."
            )
        self.counts = {"train": num_train, "val": num_val, "test": num_test}
        self.seed = seed
        self.min_letters = min_letters
        self.max_letters = max_letters
        self.template = template or PromptTemplate()
        self.chain_of_thought = chain_of_thought

    def load(self, split: str) -> list[Prompt]:
        """Returns the prompts of one split.

        Raises:
            UserError: no such split, or fewer distinct problems than were asked for.
        """
        if split not in self.counts:
            raise UserError(f"data has no split {split!r}. Available splits: {list(self.counts)}.")
        rng = random.Random(f"{self.seed}/letter_counting/{split}")

        def generate() -> Prompt:
            problem = Problem.draw(rng, rng.randint(self.min_letters, self.max_letters))
            return problem.to_prompt(self.chain_of_thought)

        prompts = [*islice(distinct_prompts(generate, split), self.counts[split])]
        if len(prompts) < self.counts[split]:
            raise UserError(
                f"data.num_{split}={self.counts[split]}, but only {len(prompts)} distinct"
                f" words of {self.min_letters} to {self.max_letters} letters were found for"
                " that split. Ask for fewer, or raise data.max_letters."
            )
        return prompts
