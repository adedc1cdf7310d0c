"""Guesses a reward's properties from its name, bytecode and errors.

A guess only fills in what a reward does not declare (`rlzoo.rewards.declaration`). Do not extend
these rules: a reward that they get wrong should declare what it is.
"""

import dis
import inspect
import logging
import re
import warnings
from collections.abc import Collection, Iterator
from functools import partial
from types import CodeType
from typing import Any, NamedTuple

from rlzoo.utils.signatures import call_signature

ANSWERS = re.compile(
    r"(\w+_)?(answers?|solutions?|targets?|labels?|ground_truths?|gts?|gold|references?|expected)"
    r"(_(answers?|solutions?|outputs?|text|value|key|letter))?"
)
# Stands for all columns: a function that passes its `**kwargs` on may read any of them.
ANY_COLUMN = "**"
# Matches the columns with test cases, which are the reference for a generated program.
TESTS = re.compile(r"(\w+_)?tests?(_\w+)?|verification_info")
# Sets of words that may occur in a reward function's name. `EXACT` words suggest an exact
# comparison with the answer, `PARTIAL` words suggest partial credit, and `OTHER_SUBJECTS` words
# suggest that the function does not measure correctness.
EXACT = frozenset("correct correctness accuracy accurate acc exact exactly equal equals".split())
PARTIAL = frozenset(
    "partial soft loose lenient relaxed fuzzy approx approximate approximately close closeness near"
    " nearly similar similarity overlap contain contains rouge bleu".split()
)
OTHER_SUBJECTS = frozenset(
    "format formats formatted formatting structure structured tag tags xml xmlcount length len"
    " cosine short shorter brevity concise conciseness overlong repetition penalty penalize"
    " bonus".split()
)
TEXT_FOR_MESSAGES = re.compile("string indices must be integers|'str' object has no")

log = logging.getLogger(__name__)


class Guess(NamedTuple):
    """The guessed properties of a reward. The defaults mean that nothing could be guessed."""

    columns: frozenset[str] = frozenset()  # the data columns that the reward reads
    names_columns: bool = False  # whether the reward's parameters name a data column
    reads_answer: bool = False  # whether the reward reads a reference answer column
    # Whether the reward's name suggests that it gives partial credit, or measures something other
    # than correctness.
    is_loose: bool = False
    # Whether the reward may judge correctness by comparing with the reference answer.
    may_compare: bool = False
    # A sort key for choosing which of several rewards judges correctness. Each flag is one clue in
    # favor of this reward, and the strongest clue comes first.
    precedence: tuple[bool, ...] = ()
    # The string constants and attribute names in the reward's bytecode.
    words: frozenset[str] = frozenset()
    is_for_swift: bool = False


def guess_reward(
    reward: Any, convention: str, required: Collection[str], passed: Collection[str]
) -> Guess:
    """Guesses the properties of a reward: a function, a class or an object with `__call__`.

    Args:
        required: the parameters without a default that only columns of the data can fill.
        passed: the keyword arguments of its calling convention that are not columns.
    """
    inner = inspect.unwrap(reward.func if isinstance(reward, partial) else reward)
    function = partial(reward.__call__, None) if inspect.isclass(reward) else reward
    parameters = call_signature(function).parameters
    codes = [*nested_codes(code_of(function))]
    attributes = {name for code in codes for name in code.co_names}
    # verl and OpenRLHF always pass the reference answer.
    named = columns = {"answer"}
    # A reward in rlzoo's own convention reads columns through `prompt.answer` and `prompt.row`.
    if convention == "rlzoo":
        named = set()
        columns = set() if "verdicts" in parameters else attributes & {"answer", "row"}
    elif convention == "trl":
        named = {*filter(ANSWERS.fullmatch, parameters), *required}
        reads = {read for code in codes for read in variables_read(code)}
        rest = {name for name, p in parameters.items() if p.kind is p.VAR_KEYWORD}
        # Only parameters that the code reads count, because functions often ignore some.
        columns = named & {name for name, _ in reads}
        columns |= {key for name, key in reads if name in rest} - {*passed}
    name = name_words(reward)
    is_loose = bool(name & (PARTIAL | OTHER_SUBJECTS))
    reads_answer = any(map(ANSWERS.fullmatch, columns))
    is_about_form = bool(name & OTHER_SUBJECTS) and name.isdisjoint({*EXACT, "answer"})
    divides = any(step.argrepr == "/" for code in codes for step in dis.get_instructions(code))
    precedence = (
        # The strongest clue that a reward judges correctness is a name without words about form,
        # such as "length". Reading the reference answer is a weaker clue, because a length reward
        # may read it too.
        not is_about_form,
        reads_answer or any(map(TESTS.fullmatch, columns)),
        not is_loose,
        reads_answer,
        bool(name & EXACT),
        # A function that divides probably gives partial credit for a nearly correct answer, so it
        # ranks lower as the judge of correctness.
        not divides,
    )
    texts = {value for code in codes for value in code.co_consts if isinstance(value, str)}
    return Guess(
        columns=frozenset(columns),
        names_columns=bool(named),
        reads_answer=reads_answer,
        is_loose=is_loose,
        may_compare=convention == "rlzoo" or (bool(columns) and not is_loose),
        precedence=precedence,
        words=frozenset(texts | attributes),
        is_for_swift=is_for_swift(inner),
    )


def asks_for_messages(error: Exception) -> bool:
    """Returns whether a TRL reward seems to have failed because it got strings, not messages."""
    is_type_error = isinstance(error, TypeError | AttributeError)
    return is_type_error and TEXT_FOR_MESSAGES.search(str(error)) is not None


def announce_guess(name: str, attribute: str, value: bool) -> None:
    """Logs that rlzoo guessed a property of a reward, and how to declare that property instead.

    Args:
        name: the reward's name, including its module.
    """
    # Users cannot edit rlzoo's own rewards, so there is no message for those.
    if not name.startswith("rlzoo.rewards."):
        line = f"{name.rpartition('.')[2]}.{attribute} = {value}"
        log.info(
            f"rlzoo guessed the properties of the reward {name}. Declare them explicitly,"
            f" correcting the guess if needed: {line}"
        )


def announce_choice(parts: Collection[str], chosen: str, name: str) -> None:
    """Warns that rlzoo has guessed which of several summed rewards judges correctness.

    `chosen` is that part, and `name` is the name of its function.
    """
    warnings.warn(
        f"Several reward functions could decide whether a response is correct: {', '.join(parts)}."
        f" rlzoo guessed {chosen} from their names, code and order. Set"
        f" reward.verdict={chosen} if this is the right one, or declare it:"
        f" {name.rpartition('.')[2]}.gives_verdicts = True",
        stacklevel=3,
    )


def is_for_swift(reward: object) -> bool:
    """Returns whether a reward is from ms-swift: its class derives from `ORM` or takes `args`."""
    init = getattr(type(reward).__init__, "__code__", None)
    has_args = init is not None and "args" in init.co_varnames[: init.co_argcount]
    return has_args or any(x.__name__ in ("ORM", "AsyncORM") for x in type(reward).__mro__)


def name_words(reward: Any) -> set[str]:
    """Returns the words in the name of a function or class, in lower case."""
    reward = reward.func if isinstance(reward, partial) else reward
    name = str(getattr(reward, "__name__", type(reward).__name__))
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


def code_of(function: Any) -> CodeType | None:
    """Returns the code object of a function or of `__call__`, or None if it is written in C."""
    function = inspect.unwrap(function.func if isinstance(function, partial) else function)
    called = function if inspect.isroutine(function) else type(function).__call__
    return getattr(called, "__code__", None)


def nested_codes(code: CodeType | None) -> Iterator[CodeType]:
    """Yields a function's code object, and those of the functions nested in it."""
    if code is not None:
        yield code
        for constant in code.co_consts:
            yield from nested_codes(constant if isinstance(constant, CodeType) else None)


def variables_read(code: CodeType) -> Iterator[tuple[str, str]]:
    """Yields (variable name, string key looked up in it) for each variable that bytecode reads.

    The key is "answer" for `kwargs["answer"]` and `kwargs.get("answer")`. It is `ANY_COLUMN` if no
    string constant follows the variable.
    """
    instructions = [*dis.get_instructions(code)]
    for i, load in enumerate(instructions):
        if load.opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
            following = [x.argval for x in instructions[i + 1 : i + 3] if x.opname == "LOAD_CONST"]
            key = next((key for key in following if isinstance(key, str)), ANY_COLUMN)
            for name in load.argval if isinstance(load.argval, tuple) else (load.argval,):
                yield name, key
