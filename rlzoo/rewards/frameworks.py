"""Calls reward functions of TRL, ms-swift, verl and OpenRLHF as those frameworks do.

The names of a function's parameters tell which framework it was written for (docs/rewards.md).
Those of AReaL and verifiers are marked with `rlzoo.per_response`.
"""

import asyncio
import inspect
import json
import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from numbers import Real
from typing import Any
from uuid import uuid4

import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.logs.scores import is_agent_column
from rlzoo.rewards.base import NO_VERDICT, ROUNDING, Scores, Verdict
from rlzoo.rewards.declaration import Declaration, declared
from rlzoo.rewards.failures import failure_column
from rlzoo.rewards.inference import announce_guess, asks_for_messages
from rlzoo.rewards.inspection import (
    ALL_RESPONSES,
    ONE_RESPONSE,
    PER_RESPONSE_ARGUMENTS,
    SWIFT_ARGUMENTS,
    USE_PER_RESPONSE,
    VERL_RESPONSES,
    accepted,
    missing_arguments,
    names_response,
)
from rlzoo.rewards.threads import wait_for
from rlzoo.rewards.trainer_state import TrainerState
from rlzoo.types import Prompt
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.warn_once import WarnOnce

log = logging.getLogger(__name__)

# A verl reward function may return a dict. These keys hold the reward, whether the response is
# correct, and the response's answer.
VERL_KEYS = ("score", "acc", "pred")


def adapt(function: Callable[..., Any], declaration: Declaration, name: str) -> Callable[..., Any]:
    """Wraps a reward function of any supported framework in the interface of `Reward`.

    Args:
        name: the name of the function, for messages.

    Raises:
        TypeError: the function's signature fits none of the frameworks.
    """
    form = TextForm(name, declaration.reads_messages, declared(function, "reads_messages") is None)
    if declaration.convention == "per_response":
        # Only `completion` has two forms, so there is nothing to guess without it.
        form.is_guessed &= declaration.reads_messages is None
        return partial(call_per_response, function, form=form)
    parameters = call_signature(function).parameters
    singular = {*ONE_RESPONSE} & parameters.keys()
    if singular and {*ALL_RESPONSES, *VERL_RESPONSES}.isdisjoint(parameters):
        raise TypeError(f"it takes a single {singular.pop()}, but rewards get lists")
    if declaration.convention == "rlzoo":
        call_signature(function).bind_partial("prompts", "texts", "truncated")
        return function
    if declaration.convention == "trl":
        return partial(
            call_trl, function, declaration=declaration, form=form, warn_once=WarnOnce(log)
        )
    if declaration.convention == "verl":
        return partial(call_verl, function)
    return partial(call_openrlhf, function, warn_once=WarnOnce(log))


def to_numbers(values: Any) -> Tensor:
    """Converts a list, an array, a Series or a tensor to float32 on the CPU. None becomes NaN."""
    if hasattr(values, "tolist"):
        values = values.tolist()
    if isinstance(values, list | tuple):
        values = [math.nan if value is None else value for value in values]
    return torch.tensor(values, dtype=torch.float32, device="cpu")


def logged_name(name: str, parts: Collection[str] = ()) -> str:
    """Returns the column for a logged value, avoiding the columns that count in the reward.

    Args:
        parts: the names of the reward functions, if the value is logged next to their scores.
    """
    is_part = name in parts or name in map(failure_column, parts)
    is_reserved = is_part or name == "failed" or is_agent_column(name)
    return f"logged_{name.replace('.', '_')}" if is_reserved else name


class LoggedValues:
    """Collects the numbers and texts that a reward function logs for `count` responses."""

    def __init__(self, count: int, warn_once: WarnOnce) -> None:
        self.count = count
        self.warn_once = warn_once
        self.numbers: dict[str, Tensor] = {}
        self.texts: list[dict[str, str]] = [{} for _ in range(count)]

    def add(self, column: str, values: Any) -> None:
        """Stores a value for each response, or a number for all. Otherwise it logs a warning."""
        with suppress(TypeError, ValueError, RuntimeError):
            self.numbers[logged_name(column)] = to_numbers(values).flatten().expand(self.count)
            return
        values = values.tolist() if hasattr(values, "tolist") else values
        if not isinstance(values, list | tuple) or len(values) != self.count:
            self.warn_once(
                f"The reward logs {column!r}, but it is not stored. Log a list with one value per"
                " response."
            )
            return
        for texts, value in zip(self.texts, values, strict=True):
            if value is not None:
                # A Parquet file cannot hold a lone surrogate.
                texts[column] = str(value).encode(errors="replace").decode()

    def scores(self, rewards: Any) -> Scores:
        verdicts: Any = None
        return Scores(rewards, verdicts, parts=self.numbers, logged_texts=self.texts)


@dataclass
class TextForm:
    """Tracks whether a TRL function gets prompts and completions as messages or as text."""

    name: str  # the function's name, for log messages
    # True passes lists of chat messages, and False passes text. With None, the format follows the
    # dataset's prompts; see `conversations`.
    as_chats: bool | None
    # Whether `as_chats` is a guess that has not been logged yet. rlzoo guesses if the function does
    # not declare `reads_messages`.
    is_guessed: bool

    def call(self, function: Callable[[bool | None], Any]) -> Any:
        """Calls `function` with `as_chats`, which selects chat messages or plain text.

        If `as_chats` is a guess and the function fails for lack of chat messages, it is called
        again with True.
        """
        # Read once, because a call in another thread may change the attribute meanwhile.
        is_guessed = self.is_guessed
        try:
            result = function(self.as_chats)
        except Exception as error:
            if not is_guessed or not asks_for_messages(error):
                raise
            result = function(True)
            self.as_chats = True
        if self.is_guessed and self.as_chats is not None:
            self.is_guessed = False
            announce_guess(self.name, "reads_messages", self.as_chats)
        return result


def call_trl(
    function: Callable[..., Any],
    prompts: Sequence[Prompt],
    texts: Sequence[str],
    truncated: Sequence[bool],
    *,
    declaration: Declaration,
    form: TextForm,
    warn_once: WarnOnce,
    sparse_columns: Sequence[str] = (),
    token_ids: Sequence[Tensor] = (),
    trainer_state: TrainerState,
    messages: Sequence[list[dict[str, Any]] | None],
    environments: Sequence[Any],
    group_ids: Sequence[int],
) -> Scores:
    """Calls a function of TRL or ms-swift, which returns a number or None for each response.

    The function's keyword arguments are the columns of the data, question, answer, ground_truth,
    prompts and completions (`conversations`), trainer_state, log_extra and log_metric. It also gets
    completion_ids and environments if there are any, and image, images and group_ids if it names
    these parameters. A class of ms-swift gets the columns of `swift_columns` and trajectory_inputs
    too, as does a function that names one of `SWIFT_ARGUMENTS`.

    Args:
        sparse_columns: columns that the function gets even if none of these rows has them.
    """
    logged = LoggedValues(len(texts), warn_once)

    def log_metric(name: str, value: float) -> None:
        logged.add(name, [value])

    rows = [*map(columns_of, prompts)]
    is_for_swift = declaration.guess.is_for_swift
    takes_swift_arguments = is_for_swift or not declaration.keywords.isdisjoint(SWIFT_ARGUMENTS)
    if takes_swift_arguments:
        added = swift_columns(prompts, texts, truncated, token_ids, messages)
        # A function may be one of TRL that reads a column of the same name, so it keeps the data's.
        rows = [row | x if is_for_swift else x | row for row, x in zip(rows, added, strict=True)]
    names = dict.fromkeys(name for row in (*rows, sparse_columns) for name in row)
    keywords: dict[str, Any] = {name: [row.get(name) for row in rows] for name in names} | {
        "trainer_state": trainer_state,
        "log_extra": logged.add,
        "log_metric": log_metric,
    }
    keywords |= named_images(function, prompts)
    # If the dataset has a column named `group_ids`, that column replaces rlzoo's group ids.
    keywords = named_group_ids(function, group_ids) | keywords
    if token_ids:
        keywords["completion_ids"] = [ids.tolist() for ids in token_ids]
    if any(instance is not None for instance in environments):
        keywords["environments"] = list(environments)
    if takes_swift_arguments:
        # A trajectory of ms-swift is a list of samples, and an episode is a single sample.
        keywords["trajectory_inputs"] = {row["request_id"]: [row] for row in rows}

    def call(as_chats: bool | None) -> Any:
        arguments = keywords | conversations(prompts, texts, messages, as_chats)
        # ms-swift passes the completions by position, so their parameter may have any name.
        first, *_ = call_signature(function).parameters
        if is_for_swift and first in missing_arguments(function, arguments):
            arguments[first] = arguments["completions"]
        # AReaL's functions also take `completions`, but their other parameters are singular.
        singular = {*ONE_RESPONSE, "prompt", "prompt_ids"}
        is_singular = not singular.isdisjoint(missing_arguments(function, arguments))
        may_be_single = is_singular or ALL_RESPONSES.isdisjoint(declaration.keywords)
        return call_all(function, [arguments], USE_PER_RESPONSE if may_be_single else "")[0]

    return logged.scores(form.call(call))


def call_per_response(
    function: Callable[..., Any],
    prompts: Sequence[Prompt],
    texts: Sequence[str],
    truncated: Sequence[bool],
    *,
    form: TextForm,
    sparse_columns: Sequence[str] = (),
    token_ids: Sequence[Tensor] = (),
    messages: Sequence[list[dict[str, Any]] | None],
    environments: Sequence[Any],
) -> Scores:
    """Calls a function once for each response; `rlzoo.per_response` lists its arguments.

    Args:
        sparse_columns: columns that the function gets even if a row lacks them.
    """
    images = named_images(function, prompts)

    def call(as_chats: bool | None) -> list[Any]:
        chats = conversations(prompts, texts, messages, as_chats)
        calls = []
        for i, (prompt, text) in enumerate(zip(prompts, texts, strict=True)):
            keywords = dict.fromkeys(sparse_columns) | columns_of(prompt)
            keywords |= {name: values[i] for name, values in images.items()}
            keywords |= {"prompt": chats["prompts"][i], "prompt_ids": [*prompt.token_ids]}
            keywords |= {"completion": chats["completions"][i]}
            keywords |= {"response": text, "completions": text}
            if token_ids:
                keywords["completion_ids"] = token_ids[i].tolist()
            if environments[i] is not None:
                keywords["environment"] = environments[i]
            keywords = verifiers_defaults(function, prompt, keywords) | keywords
            calls.append(keywords | unnamed_response(function, keywords, text, form.name))
        return call_all(function, calls, "Bind other arguments with functools.partial.")

    return scores_of([single_result(result, form.name) for result in form.call(call)])


def verifiers_defaults(
    function: Callable[..., Any], prompt: Prompt, keywords: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns values for the parameters that verifiers fills even if the data lacks them."""
    defaults = {"info": {}, "task": prompt.source or "default"}
    defaults["state"] = {**defaults, **keywords}
    return {name: defaults[name] for name in missing_arguments(function, ()) if name in defaults}


def unnamed_response(
    function: Callable[..., Any], keywords: Mapping[str, Any], text: str, name: str
) -> dict[str, str]:
    """Returns the argument for a function that has its own name for the response, such as `text`.

    Raises:
        UserError: no parameter is left for the response.
    """
    if names_response(function):
        return {}
    if missing := missing_arguments(function, keywords):
        return {missing[0]: text}
    # The function may read the response from the episode's state.
    if not {"state", "environment"}.isdisjoint(call_signature(function).parameters):
        return {}
    # It may also read it from `**kwargs`. But a parameter with the name of a column, such as
    # `solution`, could be meant for the response, and the column would then be scored instead.
    standard = {*PER_RESPONSE_ARGUMENTS, "question", "answer", "ground_truth", "image", "images"}
    columns = missing_arguments(function, standard)
    if not columns and accepted(function, {"response": text}):
        return {}
    reason = "the data fills all of them"
    if columns:
        reason = f"`{columns[0]}` gets the data's column `{columns[0]}`"
    raise UserError(
        f"The reward {name} has no parameter for the response, since {reason}. Name the response's"
        " parameter `response`."
    )


def single_result(result: Any, name: str) -> Mapping[str, Any]:
    """Converts what a function returns for one response to verl's form, a dict with `score`."""
    match result:
        case {"score": _}:
            return {**result}
        case (reward, bool(is_correct)):
            return {"score": reward, "acc": is_correct}
        case Mapping() | Sequence():
            raise UserError(
                f"The reward {name} returned {result!r:.100} for one response. Return a number, a"
                " pair (reward, whether it is correct), or a dict with the key `score`."
            )
    return {"score": result}


def columns_of(prompt: Prompt) -> dict[str, Any]:
    """Returns a prompt's row, with defaults for `question`, `answer` and `ground_truth`."""
    answers = {"answer": reference(prompt), "ground_truth": ground_truth(prompt)}
    return {"question": prompt.question, **answers, **prompt.row}


def swift_columns(
    prompts: Sequence[Prompt],
    texts: Sequence[str],
    truncated: Sequence[bool],
    token_ids: Sequence[Tensor],
    messages: Sequence[list[dict[str, Any]] | None],
) -> Iterator[dict[str, Any]]:
    """Yields for each response the columns that ms-swift adds to its row of the data."""
    chats = conversations(prompts, texts, messages, as_chats=True)
    for i, prompt in enumerate(prompts):
        columns = {
            "messages": chats["prompts"][i] + chats["completions"][i],
            "prompt_id": prompt.row.get("prompt_id", prompt.id),
            "request_id": uuid4().hex,
            "finish_reason": "length" if truncated[i] else "stop",
            "is_truncated": truncated[i],
            "rollout_infos": {},
        }
        if token_ids:
            columns["response_token_ids"] = token_ids[i].tolist()
        yield columns


def named_images(function: Callable[..., Any], prompts: Sequence[Prompt]) -> dict[str, list[Any]]:
    """Builds the keyword arguments `images` and `image`, if the function declares them.

    `images` holds the PIL images of each prompt, and `image` the first of them.
    """
    names = {"image", "images"} & call_signature(function).parameters.keys()
    if not names:
        return {}
    decoded = {x: x.open() for x in {prompt.images for prompt in prompts} if x is not None}
    images = [[*decoded[p.images]] if p.images else [] for p in prompts]
    columns: dict[str, list[Any]] = {
        "images": images,
        "image": [next(iter(x), None) for x in images],
    }
    # If no prompt has images, do not override a data column that is named `image` or `images`.
    return {x: columns[x] for x in names if decoded or not any(p.row.get(x) for p in prompts)}


def conversations(
    prompts: Sequence[Prompt],
    texts: Sequence[str],
    messages: Sequence[list[dict[str, Any]] | None],
    as_chats: bool | None = None,
) -> dict[str, list[Any]]:
    """Returns `prompts` and `completions` in TRL's format: lists of messages, or text.

    Args:
        as_chats: whether to return messages. With None, they are returned if the data has messages
            or the policy has tools.
    """
    questions = list[Any]()
    completions = list[Any]()
    for prompt, text, answers in zip(prompts, texts, messages, strict=True):
        *earlier, last = prompt.turns or [{"role": "user", "content": prompt.question}]
        if prompt.observation:
            last = last | {"content": last["content"] + prompt.observation}
        completion = [dict(m) for m in answers or [{"role": "assistant", "content": text}]]
        for message in completion:
            message["content"] = message.pop("returned", message["content"])
        has_chat = (prompt.turns is not None and not prompt.is_text) or answers is not None
        is_chat = has_chat if as_chats is None else as_chats
        questions.append([*earlier, last] if is_chat else last["content"])
        completions.append(completion if is_chat else text)
    return {"prompts": questions, "completions": completions}


def reference(prompt: Prompt) -> Any:
    """Returns the reference answer, or None if the prompt has none.

    An empty string would be unsafe, because every response contains it.
    """
    return None if prompt.reference == "" else prompt.reference


def ground_truth(prompt: Prompt) -> Any:
    """Returns the value that a verl function gets as a prompt's `ground_truth`.

    The data's `reward_model.ground_truth` is passed unchanged: text, a number, a list or a dict.
    Without it, the result is the column `ground_truth` if that holds a list or a dict, and
    otherwise the reference answer.
    """
    column = prompt.row.get("ground_truth")
    default = column if isinstance(column, Mapping | list) else reference(prompt)
    # SkyRL's datasets call the `reward_model` column `reward_spec`.
    nested = prompt.row.get("reward_model") or prompt.row.get("reward_spec")
    return nested.get("ground_truth", default) if isinstance(nested, Mapping) else default


def extra_info(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the column `extra_info` if it holds a dict or its JSON, or else the whole row."""
    cell = row.get("extra_info")
    if isinstance(cell, str):
        with suppress(ValueError):
            cell = json.loads(cell)
    return cell if isinstance(cell, Mapping) and cell else row


def call_verl(
    function: Callable[..., Any],
    prompts: Sequence[Prompt],
    texts: Sequence[str],
    truncated: Sequence[bool],
    *,
    messages: Sequence[list[dict[str, Any]] | None],
    transcripts: Sequence[str | None],
    group_ids: Sequence[int],
) -> Scores:
    """Calls a function of verl for each response, or once with lists if it takes `solution_strs`.

    The function returns a number, or a dict with `score` and optionally `acc` (whether the response
    is correct) and `pred` (its answer). Further numbers in the dict are logged. With tools, the
    response is the whole conversation, as in verl.
    """
    calls = []
    names = call_signature(function).parameters
    response = next((name for name in VERL_RESPONSES if name in names), "solution_str")
    for prompt, text, turns, transcript in zip(prompts, texts, messages, transcripts, strict=True):
        row = prompt.row
        num_answers = sum(turn["role"] == "assistant" for turn in turns or [{"role": "assistant"}])
        calls.append(
            {
                "data_source": row.get("data_source"),
                response: transcript or text,
                "ground_truth": ground_truth(prompt),
                "extra_info": {
                    **extra_info(row),
                    # verl's `num_turns` also counts the question and the tool replies, so it is
                    # twice the number of assistant messages.
                    "num_turns": 2 * num_answers,
                    "rollout_reward_scores": {},
                },
            }
        )
    if "solution_strs" in names:
        plural = {"extra_info": "extra_infos"}
        columns = {plural.get(key, f"{key}s"): [call[key] for call in calls] for key in calls[0]}
        (returned,) = call_all(function, [columns | named_group_ids(function, group_ids)])
    else:
        returned = call_all(function, calls)
    return scores_of([r if isinstance(r, dict) else {"score": r} for r in returned])


def scores_of(results: Sequence[Mapping[str, Any]]) -> Scores:
    """Converts verl's result dicts, one for each response, to `Scores`."""
    rewards: Any = [result["score"] for result in results]
    verdicts: Any = [
        NO_VERDICT if result.get("acc") is None else Verdict(float(result["acc"]) > 1 - ROUNDING)
        for result in results
    ]
    answers = [None if result.get("pred") is None else str(result["pred"]) for result in results]
    return Scores(rewards, verdicts, answers, further_numbers(results))


def further_numbers(results: Sequence[Mapping[Any, Any]]) -> dict[str, Tensor]:
    """Collects the extra metrics from a verl function's result dicts, one tensor per key.

    Each tensor has one value per response. The keys in `VERL_KEYS` are left out. A column is NaN
    where a result lacks its key.
    """
    columns: dict[str, list[float]] = {}
    for i, result in enumerate(results):
        for key, value in result.items():
            is_number = isinstance(value, Real) or getattr(value, "shape", None) == ()
            if key in VERL_KEYS or not is_number or isinstance(value, str):
                continue
            name = logged_name(str(key))
            columns.setdefault(name, [math.nan] * len(results))[i] = float(value)
    return {name: torch.tensor(values, dtype=torch.float32) for name, values in columns.items()}


def call_openrlhf(
    function: Callable[..., Any],
    prompts: Sequence[Prompt],
    texts: Sequence[str],
    truncated: Sequence[bool],
    *,
    warn_once: WarnOnce,
    group_ids: Sequence[int],
) -> Scores:
    """Calls a function of OpenRLHF, which gets each response appended to its prompt.

    The function returns numbers, or a dict with `rewards` and optionally `extra_logs`.
    """
    questions = [prompt.full_question for prompt in prompts]
    columns = {
        "queries": [question + text for question, text in zip(questions, texts, strict=True)],
        "prompts": questions,
        "labels": [ground_truth(prompt) for prompt in prompts],
    }
    (returned,) = call_all(function, [columns | named_group_ids(function, group_ids)])
    result = returned if isinstance(returned, Mapping) else {"rewards": returned}
    logged = LoggedValues(len(texts), warn_once)
    for name, values in (result.get("extra_logs") or {}).items():
        logged.add(name, values)
    return logged.scores(result["rewards"])


def named_group_ids(function: Callable[..., Any], group_ids: Sequence[int]) -> dict[str, Any]:
    """Returns `group_ids` as a keyword argument if the function declares it, else {}.

    Other frameworks do not pass it, so a function that forwards its `**kwargs` may not expect it.
    """
    is_named = "group_ids" in call_signature(function).parameters
    return {"group_ids": list(group_ids)} if is_named else {}


def call_all(
    function: Callable[..., Any], calls: Sequence[Mapping[str, Any]], advice: str = ""
) -> list[Any]:
    """Calls a function once for each dict of keywords. Async calls run concurrently.

    Args:
        advice: is added to the error message if the function needs a further argument.
    """
    if missing := missing_arguments(function, calls[0]):
        # Unwrap a `functools.partial` to get the function's name.
        named = getattr(function, "func", function)
        raise UserError(
            f"The reward {getattr(named, '__name__', type(named).__name__)} needs"
            f" {', '.join(missing)}, which the data does not provide. Available arguments:"
            f" {', '.join(calls[0])}." + (advice and f" {advice}")
        )
    results = [function(**accepted(function, keywords)) for keywords in calls]
    if not any(map(inspect.isawaitable, results)):
        return results

    async def gather() -> list[Any]:
        return await asyncio.gather(*results)

    return wait_for(gather())  # type: ignore[no-any-return]
