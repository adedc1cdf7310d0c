"""What the name, the signature and the code of a reward function tell: its configuration, the
framework that it was written for, and whether it compares responses with the reference answer.

Imports nothing heavy, because the command line reads it before it imports torch.
"""

import dis
import inspect
import re
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from functools import partial
from types import CodeType
from typing import Any, TypeVar

VERL_RESPONSES = ("solution_str", "model_output", "predict_str")  # names for a response
ONE_RESPONSE = ("completion", "response")  # the same in verifiers and NeMo-RL
ALL_RESPONSES = {"texts", "completions", "completion_ids", "queries", "solution_strs"}
# What a function of TRL gets besides the columns of the data
TRL_ARGUMENTS = {
    "prompts",
    "completions",
    "completion_ids",
    "environments",
    "group_ids",
    "trainer_state",
    "log_extra",
    "log_metric",
}
ANSWERS = re.compile(
    r"(\w+_)?(answers?|solutions?|targets?|labels?|ground_truths?|gts?|gold|references?|expected)"
    r"(_(answers?|solutions?|outputs?|text|value|key|letter))?"
)
ANY_COLUMN = "**"  # a function that passes its `**kwargs` on may read every column
TESTS = re.compile(r"(\w+_)?tests?(_\w+)?|verification_info")  # the reference of a program
# Whole words in the name of a function: it compares exactly; it gives credit for a part of the
# answer; it measures something else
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
T = TypeVar("T")


def framework(function: Callable[..., Any]) -> str | None:
    """The framework that a reward function was written for; None for rlzoo.

    TRL calls with keywords only, so that its functions may take all they need from `**kwargs`.
    """
    parameters = inspect.signature(function).parameters
    if not {*VERL_RESPONSES, "solution_strs"}.isdisjoint(parameters):
        return "verl"
    if not {"completions", "completion_ids"}.isdisjoint(parameters):
        return "trl"
    if {"queries", "labels"} <= parameters.keys():
        return "openrlhf"
    kinds = {parameter.kind for parameter in parameters.values()}
    if inspect.Parameter.VAR_KEYWORD not in kinds:
        return None
    if inspect.Parameter.VAR_POSITIONAL in kinds:  # functions of rlzoo name what they take
        return "trl" if len(parameters) == 2 else None
    num_required = len(missing_arguments(function, {}))
    is_trl = 0 < num_required < 3 or len(parameters) == 1 or "environments" in parameters
    return "trl" if is_trl and {"texts", "truncated"}.isdisjoint(parameters) else None


def is_for_swift(reward: object) -> bool:
    """Whether a reward is an object of ms-swift: its class derives from `ORM` or takes `args`.

    It gets completions as text, also if the data has messages.
    """
    init = getattr(type(reward).__init__, "__code__", None)
    has_args = init is not None and "args" in init.co_varnames[: init.co_argcount]
    return has_args or any(x.__name__ in ("ORM", "AsyncORM") for x in type(reward).__mro__)


def is_model(reward: object) -> bool:
    """Whether a reward is a loaded model of transformers, also a compiled one or one of PEFT."""
    return hasattr(reward, "config") and hasattr(reward, "save_pretrained")


def takes_keyword(reward: Any, name: str) -> bool:
    """Whether a reward has a parameter of this name, or takes that key from `**kwargs`."""
    codes = nested_codes(code_of(reward))
    is_key = any(name in code.co_consts for code in codes)
    return is_key or name in inspect.signature(reward).parameters


def takes_environments(reward: Any) -> bool:
    return takes_keyword(reward, "environments")


def reads_episodes(reward: Any) -> bool:
    """Whether a reward gets more of an episode with tools than its final answer. Functions of TRL
    and verl get the conversation in place of the response."""
    names = accepted(reward, dict.fromkeys(("messages", "transcripts", "environments")))
    return framework(reward) in ("trl", "verl") or any(takes_keyword(reward, x) for x in names)


def accepted(function: Callable[..., Any], keywords: Mapping[str, T]) -> dict[str, T]:
    """The keywords that a function accepts, without those that were configured for it."""
    parameters = inspect.signature(function).parameters
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    configured = function.keywords if isinstance(function, partial) else {}
    names = keywords.keys() if takes_all else keywords.keys() & parameters.keys()
    return {name: keywords[name] for name in keywords if name in names - configured.keys()}


def missing_arguments(function: Callable[..., Any], keywords: Container[str]) -> list[str]:
    """The parameters that a function requires beside some keywords."""
    return [
        name
        for name, parameter in inspect.signature(function).parameters.items()
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        and name not in keywords
    ]


# Which function decides correctness


def deciding_parts(rewards: Mapping[str, Any], named: Collection[str] = ()) -> list[str]:
    """The parts of a sum that decide whether a response is correct, the first that applies to it.

    These are the parts that read a column of the data, in the order of `precedence`. If there are
    none: `named`, else all.

    Args:
        rewards: functions, classes or objects with `__call__`; None if unknown.
        named: parts that decide in a reward of conf/reward.
    """
    readers = [name for name, reward in rewards.items() if columns_read(reward)]
    readers.sort(key=lambda name: precedence(rewards[name]), reverse=True)
    if not all(is_loose(rewards[name]) for name in readers):
        readers[1:] = [name for name in readers[1:] if not is_loose(rewards[name])]
    return readers or list(named) or list(rewards)


def is_guess(rewards: Mapping[str, Any], deciding: Sequence[str]) -> bool:
    """Whether `deciding_parts` has chosen these parts by names, code or order. It has not if the
    first is the only verifier, or the only part that reads a column, which its parameters name."""
    verifiers = [name for name in deciding if hasattr(rewards[name], "check_prompts")]
    # A reward of conf/reward may have a verifier that is only logged
    rivals = {n: x for n, x in rewards.items() if n in deciding or not hasattr(x, "check_prompts")}
    if len(rivals) == 1 or [*deciding] != deciding_parts(rivals):
        return False
    if verifiers:
        return len(verifiers) > 1
    readers = [name for name, x in rivals.items() if columns_named(x) or columns_read(x)]
    return len(readers) != 1 or readers != [*deciding] or not columns_named(rewards[deciding[0]])


def precedence(reward: Any) -> tuple[bool, ...]:
    """What speaks for a reward as the one that decides correctness, the strongest reason first."""
    columns = columns_read(reward)
    words = name_words(reward)
    is_verifier = hasattr(reward, "check_prompts")
    is_about_form = bool(words & OTHER_SUBJECTS) and words.isdisjoint({*EXACT, "answer"})
    reads_reference = reads_answer(columns) or any(map(TESTS.fullmatch, columns))
    return (
        is_verifier,
        not is_about_form,  # a reward for the length may read the answer too
        reads_reference,
        not is_loose(reward),
        reads_answer(columns),
        bool(words & EXACT),
        not divides(reward),
    )


def columns_read(reward: Any) -> set[str]:
    """The columns of the data that a reward reads, by its parameters and what it takes from
    `**kwargs`. The reference answer of rlzoo, verl and OpenRLHF is "answer"."""
    if hasattr(reward, "check_prompts"):
        return {"answer"}
    if is_model(reward):
        return set()
    function = called_function(reward)
    try:
        parameters = inspect.signature(function).parameters
        origin = framework(function)
    except (TypeError, ValueError):  # not callable, or written in C
        return set()
    if origin in ("verl", "openrlhf"):
        return {"answer"}
    codes = [*nested_codes(code_of(function))]
    if origin is None:  # `prompt.answer`, `prompt.row`
        names = {name for code in codes for name in code.co_names}
        return names & {"answer", "row"} if "verdicts" not in parameters else set()
    reads = {read for code in codes for read in variables_read(code)}
    rest = {name for name, p in parameters.items() if p.kind is p.VAR_KEYWORD}
    columns = columns_named(reward)
    columns &= {name for name, _ in reads}  # functions often have parameters that they ignore
    return columns | {key for name, key in reads if name in rest} - TRL_ARGUMENTS


def columns_named(reward: Any) -> set[str]:
    """The columns that a function of another framework asks for by its parameters."""
    if is_model(reward):
        return set()
    function = called_function(reward)
    origin = framework(function)
    if origin != "trl":
        return set() if origin is None else {"answer"}
    parameters = inspect.signature(function).parameters
    return {*filter(ANSWERS.fullmatch, parameters), *missing_arguments(function, TRL_ARGUMENTS)}


def reads_answer(columns: Collection[str]) -> bool:
    """Whether one of these columns has the reference answer, by its name."""
    return any(map(ANSWERS.fullmatch, columns))


def is_loose(reward: Any) -> bool:
    """Whether a word in the name of a reward stands for something else than a correct answer."""
    return bool(name_words(reward) & (PARTIAL | OTHER_SUBJECTS))


def called_function(reward: Any) -> Any:
    """What a call of a reward runs; of a class, the method of its instances."""
    return partial(reward.__call__, None) if inspect.isclass(reward) else reward


def name_words(reward: Any) -> set[str]:
    """The words in the name of a function or class, in lower case."""
    reward = reward.func if isinstance(reward, partial) else reward
    name = str(getattr(reward, "__name__", type(reward).__name__))
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


def code_of(function: Any) -> CodeType | None:
    """The code of a function, or of an object's `__call__`; None if it is written in C."""
    function = inspect.unwrap(function.func if isinstance(function, partial) else function)
    called = function if inspect.isroutine(function) else type(function).__call__
    return getattr(called, "__code__", None)


def nested_codes(code: CodeType | None) -> Iterator[CodeType]:
    """The code of a function, and that of the functions in it."""
    if code is not None:
        yield code
        for constant in code.co_consts:
            yield from nested_codes(constant if isinstance(constant, CodeType) else None)


def variables_read(code: CodeType) -> Iterator[tuple[str, str]]:
    """Each variable that code reads, with the key in `kwargs["answer"]` and `kwargs.get("answer")`,
    or `ANY_COLUMN` if no text follows."""
    instructions = [*dis.get_instructions(code)]
    for i, load in enumerate(instructions):
        if load.opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
            following = [x.argval for x in instructions[i + 1 : i + 3] if x.opname == "LOAD_CONST"]
            key = next((key for key in following if isinstance(key, str)), ANY_COLUMN)
            for name in load.argval if isinstance(load.argval, tuple) else (load.argval,):
                yield name, key


def divides(reward: Any) -> bool:
    """Whether a reward computes a ratio, as one does that gives credit for a near answer."""
    codes = nested_codes(code_of(called_function(reward)))
    return any(step.argrepr == "/" for code in codes for step in dis.get_instructions(code))


def mentions(reward: Any, attribute: str) -> bool:
    """Whether the code of a reward reads an attribute of this name."""
    codes = nested_codes(code_of(called_function(reward)))
    return any(attribute in code.co_names for code in codes)
