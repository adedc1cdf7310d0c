"""Prompts of reasoning-gym's generated tasks (docs/tasks.md)."""

import hashlib
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any

from annotated_types import Ge, Le, Lt

from rlzoo.data.tasks.grading import ANY_ANSWER, ENTRY, Request, TaskPool
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.rewards.pool import workers_for
from rlzoo.types import Prompt
from rlzoo.utils.introspection import checked
from rlzoo.utils.plain_values import plain_value
from rlzoo.utils.values import AtLeast0, Text

log = logging.getLogger(__name__)

# The first seed of each split. reasoning-gym generates item i from `seed + i`, so data sets with
# nearby seeds share items. Each split therefore gets its own range of 2**30 seeds. Within that
# range, each value of `data.seed` gets 2**20 seeds. numpy requires seeds below 2**32.
FIRST_SEEDS = {"test": 2**31, "val": 2**30, "train": 0}
SEEDS_PER_SET = 2**20
# A worker generates at most this many questions at a time, so that several workers can share a slow
# task.
MAX_SIZE = 256

USUAL = (
    "basic_arithmetic",
    "chain_sum",
    "gcd",
    "leg_counting",
    "letter_counting",
    "simple_equations",
    "spell_backward",
    "time_intervals",
)
Count = Annotated[int, Ge(1), Le(SEEDS_PER_SET // 2)]
Cell = tuple[str, int | None]  # (task name, level)


@checked
class ReasoningGymPrompts:
    """The data set that `data=reasoning_gym` selects: tasks of the reasoning-gym library.

    No question appears in two splits, or twice in one split.

    Args:
        tasks: a list of task names, or a mapping from each name to the task's settings; None uses
            the tasks in `USUAL`.
        num_train, num_val, num_test: the number of prompts in each split, divided equally among
            tasks and levels.
        seed: the random seed of the questions; the same seed gives the same prompts on any machine.
        levels: difficulty levels, starting at 0; None uses each task's default settings.
        template: the prompt template; None adds nothing to the question. `data=reasoning_gym`
            passes one that asks for a boxed answer.
    """

    def __init__(
        self,
        tasks: Sequence[Text] | Mapping[str, Any] | None = None,
        num_train: Count = 4096,
        num_val: Count = 256,
        num_test: Count = 512,
        seed: Annotated[int, Ge(0), Lt(1000)] = 0,
        levels: Sequence[AtLeast0] | None = None,
        template: PromptTemplate | None = None,
    ) -> None:
        # A task's settings may hold objects that cannot be converted to plain values; keep those as
        # they are.
        with suppress(TypeError):
            tasks = plain_value(tasks, lossless=True)
        tasks = USUAL if tasks is None else tasks
        named = tasks if isinstance(tasks, Mapping) else dict.fromkeys(tasks)
        for name, settings in named.items():
            if settings and not isinstance(settings, Mapping):
                raise UserError(
                    f"data.tasks.{name}={settings} must be null or a mapping of the task's "
                    "settings, such as {NAME: VALUE}."
                )
        self.tasks = {name: dict(settings or {}) for name, settings in named.items()}
        if not self.tasks:
            raise UserError(
                "data.tasks is empty. List at least one task, such as "
                "data.tasks=[chain_sum,leg_counting]."
            )
        self.counts = {"train": num_train, "val": num_val, "test": num_test}
        self.seed = seed
        self._levels: list[int | None] = [*levels] if levels else [None]
        self.template = template or PromptTemplate()
        self._prompts: dict[str, list[Prompt]] = {}

    @property
    def levels(self) -> list[int | None]:
        """The distinct levels."""
        return [*dict.fromkeys(self._levels)]

    def load(self, split: str) -> list[Prompt]:
        """Returns the prompts of one split, cycling through the tasks and levels.

        Raises:
            UserError: no such split, task or setting, or fewer questions than were asked for.
        """
        if split not in self.counts:
            raise UserError(f"data has no split {split!r}. Available splits: {list(self.counts)}.")
        splits = list(FIRST_SEEDS)
        missing = [s for s in splits[: splits.index(split) + 1] if s not in self._prompts]
        if missing:
            with TaskPool(workers_for(1)) as pool:
                # Generate the training split last, so that it excludes all test and validation
                # questions.
                for name in missing:
                    self._prompts[name] = self.generate(pool, name)
        return self._prompts[split]

    def generate(self, pool: TaskPool, split: str) -> list[Prompt]:
        """Generates a split's prompts, skipping the questions of splits generated before it."""
        questions = {prompt.question for prompts in self._prompts.values() for prompt in prompts}
        cells: list[Cell] = [(task, level) for level in self.levels for task in self.tasks]
        count = self.counts[split]
        sizes = {cell: len(range(i, count, len(cells))) for i, cell in enumerate(cells)}
        prompts: dict[Cell, list[Prompt]] = {cell: [] for cell in cells}
        seed = first_seed = FIRST_SEEDS[split] + self.seed * SEEDS_PER_SET
        log.info(
            f"Generating {count:,} {split} questions from {len(self.tasks)} reasoning-gym tasks"
        )
        while incomplete := [cell for cell in cells if len(prompts[cell]) < sizes[cell]]:
            num_missing = {cell: sizes[cell] - len(prompts[cell]) for cell in incomplete}
            is_first = seed == first_seed
            size = min(MAX_SIZE, max(num_missing.values())) if is_first else MAX_SIZE
            requests = [
                Request(task, self.tasks[task], level, seed + start, size)
                for task, level in incomplete
                for start in range(0, num_missing[task, level], size)
            ]
            for request, entries in zip(requests, pool.generate(requests), strict=True):
                cell = request.task, request.level
                for entry in entries:
                    if entry["question"] not in questions and len(prompts[cell]) < sizes[cell]:
                        questions.add(entry["question"])
                        prompts[cell].append(self.to_prompt(*cell, entry))
            for cell in incomplete:
                # A small request may find nothing new by chance.
                if size == MAX_SIZE and sizes[cell] - len(prompts[cell]) == num_missing[cell]:
                    raise too_few_questions(split, cell, sizes[cell], len(prompts[cell]))
            seed += size * -(-max(num_missing.values()) // size)
        return [prompts[cells[i % len(cells)]][i // len(cells)] for i in range(count)]

    def to_prompt(self, task: str, level: int | None, entry: Mapping[str, Any]) -> Prompt:
        question = entry["question"]
        answer = entry["answer"]
        digest = hashlib.blake2b(question.encode(), digest_size=6).hexdigest()
        scored = {
            "task": task,
            "settings": self.tasks[task],
            "level": level,
            "metadata": entry["metadata"],
        }
        levels = {} if level is None else {"level": level}
        return Prompt(
            id=f"{task}-{digest}",
            question=question,
            answer=ANY_ANSWER if answer is None else str(answer),
            row={"task": task, **levels, ENTRY: scored},
            grader=TaskPool,
        )


def too_few_questions(split: str, cell: Cell, size: int, available: int) -> UserError:
    task, level = cell
    at_level = "" if level is None else f" at level {level}"
    outside = other = ""
    if split != "test":
        outside = " outside of the other splits"
        other = "data.num_test or "
    return UserError(
        f"data.num_{split} asks for {size} questions of {task}{at_level}, but only {available}"
        f" different ones were found{outside}. Lower {other}data.num_{split}, or make the task more"
        " varied with data.tasks or data.levels."
    )
