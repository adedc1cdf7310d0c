"""Generates reasoning-gym questions, and scores answers to them (docs/tasks.md).

Both happen in worker processes, which import this module. There are three reasons: some generators
depend on their process's hash seed, importing reasoning-gym takes seconds, and scorers evaluate
answers as code, which may never finish.
"""

import ast
import difflib
import inspect
import json
import pickle
import random
import signal
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from rlzoo.errors import UserError, one_line
from rlzoo.rewards.math.extraction import (
    encode_answer,
    final_answers,
    last_tag,
    stated_answer,
    without_thoughts,
)
from rlzoo.rewards.math.text_commands import unwrap_text
from rlzoo.rewards.pool import WorkerPool
from rlzoo.types import Prompt
from rlzoo.utils.optional_packages import import_optional
from rlzoo.utils.signatures import call_signature

# Under this key, `Prompt.row` holds the data that reasoning-gym needs to score an answer.
ENTRY = "reasoning_gym"
# The placeholder reference answer for tasks that provide none.
ANY_ANSWER = "any correct answer"
# The CPU time limit for a worker to generate one batch of questions.
GENERATION_SECONDS = 3600.0


class Request(NamedTuple):
    """A request for `size` questions of a task. Item i is generated from `seed + i`."""

    task: str
    settings: Mapping[str, Any]
    # The level in the task's curriculum; None uses the task's default settings.
    level: int | None
    seed: int
    size: int


class TaskPool(WorkerPool):
    """Worker processes that generate questions and score answers; see `WorkerPool`."""

    def __init__(
        self, num_workers: int, seconds: float = GENERATION_SECONDS, memory_mb: int = 4096
    ) -> None:
        super().__init__(
            __name__,
            num_workers=num_workers,
            seconds=seconds,
            memory_mb=memory_mb,
            recycle_after=20_000,
        )

    def generate(self, requests: Sequence[Request]) -> list[list[dict[str, Any]]]:
        """Returns the generated entries (question, answer and metadata) for each request.

        Raises:
            UserError: a task or one of its settings does not exist.
        """
        results = []
        for request, report in zip(
            requests, self.run([("generate", *request) for request in requests]), strict=True
        ):
            entries = "generation took too much time or memory" if report is None else report
            if isinstance(entries, bytes):
                # Unpickling is safe, since the worker that generated the entries has seen no model
                # response.
                entries = pickle.loads(entries)
            if isinstance(entries, str):
                raise UserError(f"data.tasks: {request.task}: {entries}")
            results.append(entries)
        return results

    def score(
        self,
        prompts: Sequence[Prompt],
        texts: Sequence[str],
        on_progress: Callable[[int], None] = lambda done: None,
    ) -> tuple[list[float], list[str | None]]:
        """Returns each response's score in [0, 1], and the answer that was read from it.

        The score is NaN if the scorer hit its time or memory limit.
        """
        tasks = []
        answers = list(map(read_answers, texts))
        for prompt, readings in zip(prompts, answers, strict=True):
            answer = None if prompt.answer == ANY_ANSWER else prompt.answer
            entry = {"question": prompt.question, "answer": answer}
            tasks.append(("score", dict(prompt.row[ENTRY]), entry, readings))
        scores = [float(report or "nan") for report in self.run(tasks, on_progress)]
        return scores, [encode_answer("".join(a[:1])).decode() or None for a in answers]


def read_answers(text: str) -> tuple[str, ...]:
    """Extracts the candidate answers from a response.

    They come from the boxed answer (see `final_answers`) in its last `<answer>` element, or from
    that element's text if it has no box. Without such an element, they come from the response's
    boxed answer, else from the answer that it states in words. Thinking blocks are ignored.
    """
    text = without_thoughts(text)
    tag = last_tag(text)
    if boxes := final_answers(text if tag is None else tag):
        return tuple(unwrap_text(box).strip() for box in boxes)
    if tag is not None:
        return (tag.strip(),)
    statement = stated_answer(text)
    return tuple(filter(None, statement or ()))


# Code for the worker processes, which generate questions and score answers


def start() -> str | None:
    """Imports reasoning-gym, and returns an error message if that fails.

    It runs once, in the process from which the workers are forked; see
    `rlzoo.rewards.pool.WorkerPool`.
    """
    with warnings.catch_warnings():
        # Importing cellpylib, a dependency of reasoning-gym, emits SyntaxWarnings.
        warnings.simplefilter("ignore")
        try:
            import_optional("reasoning_gym", "tasks", "data=reasoning_gym")
        except UserError as error:
            return str(error)
    return None


def grade(action: str, *arguments: Any) -> bytes:
    return generate(*arguments) if action == "generate" else score(*arguments)


def generate(
    task: str, settings: Mapping[str, Any], level: int | None, seed: int, size: int
) -> bytes:
    """Generates a task's questions, and returns them pickled (or a pickled error message)."""
    # Some tasks, such as list_functions, use Python's global random generator.
    random.seed(seed)
    try:
        dataset = create_dataset(task, settings, level, seed, size)
        return pickle.dumps([dataset[i] for i in range(size)])
    except (UserError, AssertionError, TypeError, ValueError) as error:
        return pickle.dumps(one_line(error))


def create_dataset(
    task: str, settings: Mapping[str, Any], level: int | None, seed: int = 0, size: int = 1
) -> Any:
    """Creates a reasoning-gym data set for a task, with its settings and curriculum level.

    Raises:
        UserError: the task, its curriculum or a setting does not exist.
        AssertionError, TypeError, ValueError: the value of a setting is invalid.
    """
    from reasoning_gym.factory import CURRICULA, DATASETS

    if task not in DATASETS:
        matches = difflib.get_close_matches(task, DATASETS) or sorted(DATASETS)
        raise UserError(f"unknown task. Did you mean {', '.join(matches)}?")
    dataset_class, config_class = DATASETS[task]
    names = set(call_signature(config_class).parameters) - {"seed", "size"}
    if unknown := sorted(set(settings) - names):
        raise UserError(
            f"unknown setting {unknown[0]!r}. Available settings: {', '.join(sorted(names))}."
        )
    values = dict(settings)
    if level is not None:
        if task not in CURRICULA:
            raise UserError("the task has no levels. Remove the task, or set data.levels=null.")
        curriculum = CURRICULA[task]()
        curriculum.set_global_level(level)
        config = curriculum.generate_configuration()
        values = {name: getattr(config, name) for name in names} | values
    return dataset_class(config_class(**values, seed=seed, size=size))


def score(item: Mapping[str, Any], entry: dict[str, Any], answers: Sequence[str]) -> bytes:
    """Scores each candidate answer, and returns the best score as bytes, such as b"1.0"."""
    scorer, evaluates = load_scorer(item["task"], json.dumps(item["settings"]), item["level"])
    scores = [0.0]
    for answer in answers:
        if evaluates and not is_safe(answer):
            continue
        try:
            value = float(scorer.score_answer(answer, entry | {"metadata": item["metadata"]}))
            if value >= 1:
                scores.append(1.0)
            elif not contains(answer, entry["answer"]):
                scores.append(value)
        except Exception:
            # A scorer may raise any exception for an answer that it cannot parse.
            continue
    return repr(max(scores)).encode()


def contains(answer: str, reference_answer: str | None) -> bool:
    """Returns whether an answer contains the reference answer as a substring, ignoring commas.

    reasoning-gym's default scorer gives such answers partial credit, which would teach a policy to
    write long answers.
    """
    if reference_answer is None:
        return False
    return reference_answer.replace(",", "") in answer.replace(",", "")


@lru_cache
def load_scorer(task: str, settings: str, level: int | None) -> tuple[Any, bool]:
    """Returns the reasoning-gym data set that scores a task's answers, and a flag.

    The flag is True if the scorer may evaluate an answer as code.
    """
    # Pause the CPU time limit, since some data sets take a second to load.
    limit = signal.setitimer(signal.ITIMER_PROF, 0)
    dataset = create_dataset(task, json.loads(settings), level)
    source = inspect.getsource(sys.modules[type(dataset).__module__])
    signal.setitimer(signal.ITIMER_PROF, *limit)
    # sympy's `parse_expr` evaluates code. A task's own parser of that name does not.
    uses_sympy = "parse_expr(" in source and "sympy" in source
    return dataset, "eval(" in source or uses_sympy


# An answer that is evaluated as Python may call only these functions.
FUNCTIONS = {
    "sin",
    "cos",
    "tan",
    "sec",
    "csc",
    "cot",
    "asin",
    "acos",
    "atan",
    "sinh",
    "cosh",
    "tanh",
    "exp",
    "log",
    "ln",
    "sqrt",
    "Abs",
    "abs",
    "erf",
    "Rational",
    "Integer",
}
CODE_SIGNS = {"(", "'", '"'}
SAFE_NODES = (
    ast.Expression,
    ast.Constant,
    ast.Name,
    ast.Load,
    ast.List,
    ast.Tuple,
    ast.Set,
    ast.Dict,
    ast.BinOp,
    ast.UnaryOp,
    ast.operator,
    ast.unaryop,
    ast.Call,
)


def has_code_in_string(nodes: Sequence[ast.AST]) -> bool:
    """Returns whether a string literal in an answer could make sympy call a function.

    The string may contain the call, or be used to build it.
    """
    values = [node.value for node in nodes if isinstance(node, ast.Constant)]
    strings = [str(value) for value in values if isinstance(value, str | bytes)]
    computes = any(isinstance(node, ast.Call | ast.BinOp) for node in nodes)
    return any(computes or {*text} & CODE_SIGNS for text in strings)


def is_safe(answer: str) -> bool:
    """Returns whether an answer is safe to evaluate: it may call only mathematical functions."""
    try:
        nodes = list(ast.walk(ast.parse(answer.strip(), mode="eval")))
    except SyntaxError, ValueError, RecursionError, MemoryError:
        # The answer is not valid Python. It counts as safe if it has no "(" and no quote, since a
        # function call needs one of these characters.
        return not {*answer} & CODE_SIGNS
    if has_code_in_string(nodes):
        return False
    return all(
        isinstance(node, SAFE_NODES)
        and (not isinstance(node, ast.Call) or getattr(node.func, "id", None) in FUNCTIONS)
        for node in nodes
    )
