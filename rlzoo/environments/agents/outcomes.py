"""Derives an episode's reward from how the user's agent program ended."""

import math
import re
import reprlib
import traceback
from collections.abc import Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any, NamedTuple

from rlzoo.environments.chat import encodable
from rlzoo.environments.record import EpisodeRecord
from rlzoo.errors import one_line, shorten
from rlzoo.rewards.agent_outcomes import AgentOutcome
from rlzoo.rewards.inputs import OPENS_THINK
from rlzoo.utils.outages import causes, is_outage

LIBRARY_FOLDERS = (
    "/site-packages/",
    "/dist-packages/",
    "/lib/python3",
    "/rlzoo/environments/agents/",
)
# The description of an exception group lists at most this many of its exceptions.
MAX_MEMBERS = 3
MAX_MESSAGE = 300  # An exception's message is cut to this many characters.
MAX_REWARD = 3.4e38  # about the largest number that float32 can hold
# A TimeoutError from these modules means that a wait for other code has timed out.
DEADLINE_MODULES = ("asyncio.", "concurrent.futures.")


class InvalidResult(TypeError):
    """An agent has returned neither text, nor a finite number, nor a valid dictionary."""


class NotAwaited(RuntimeError):
    """An agent has called `set_reward` with an asynchronous client, without `await`."""


class Ending(NamedTuple):
    """How the agent's function ended: it returned a value, raised an error, or hit a limit."""

    value: Any = None
    error: BaseException | None = None
    # The limit that was reached, if any: the name of its setting, or "context" for the context
    # length.
    limit: str | None = None
    # Whether the agent kept running after the limit and ended by itself, with `value` or `error`.
    ran_past_limit: bool = False
    # The entries of a returned dictionary other than `reward`; see `with_checked_value`.
    metrics: Mapping[str, float] = {}


def write_outcome(record: EpisodeRecord, ending: Ending, name: str, refusal: str = "") -> None:
    """Records in an `EpisodeRecord` how the user's agent program ended.

    The record must already hold the episode's calls to the policy.

    An episode does not train if a service had an outage or if the agent never called the policy,
    since neither says anything about the policy. After any other error, and at a limit, the episode
    gets the lowest reward, because the policy may have caused it. An agent that has run past the
    limit and returned a result is scored as usual.

    Args:
        refusal: why the endpoint has refused the latest request, if it has.
    """
    ending = with_checked_value(ending)
    error = None if ending.error is None else encodable(describe_error(ending.error))
    limit = ending.limit
    record.truncated |= limit == "context"
    failed = None
    if ending.error is not None and (
        not record.calls or is_outage(ending.error, unless=is_deadline)
    ):
        failed = f"The agent {name} raised {error}"
    elif not record.calls:
        failed = f"The agent {name} made no call of the policy"
        failed += why_no_call(limit, refusal)
    record.episode = record.episode._replace(
        failed=failed,
        error=error,
        limit=limit,
        is_scored_at_limit=ending.ran_past_limit and not (failed or error),
    )
    if isinstance(ending.value, str):
        add_final_answer(record, encodable(ending.value))
    elif not record.calls:
        add_final_answer(record, "")
    turn_rewards = [call.reward for call in record.calls if call.reward is not None]
    earned = math.fsum(turn_rewards)
    if failed or record.episode.is_aborted:
        record.instance = AgentOutcome(min(earned, 0.0), is_aborted=True)
    elif isinstance(ending.value, str) or (ending.value is None and not turn_rewards):
        record.instance = AgentOutcome(earned, scores_text=True)
    else:
        reward = earned if ending.value is None else ending.value
        record.instance = AgentOutcome(reward, metrics=ending.metrics)


def why_no_call(limit: str | None, refusal: str) -> str:
    if refusal:
        return f", since its request was refused: {refusal.rstrip('.')}"
    if limit:
        return f" within environment.{limit}"
    return ". If its framework has a cache of replies, turn it off, as with cache=False in DSPy"


def add_final_answer(record: EpisodeRecord, text: str) -> None:
    """Makes `text` the episode's last message, which is the one that rewards score."""
    last = record.messages[-1] if record.messages else {}
    if last.get("content") != text:
        # An agent that returns the policy's text without its spaces still returns its thinking.
        is_same = OPENS_THINK in last and (last["content"] or "").strip() == text.strip()
        marks = {OPENS_THINK: True} if is_same else {}
        record.messages.append({"role": "assistant", "content": text, **marks})


def with_checked_value(ending: Ending) -> Ending:
    """Validates an agent's return value, and converts a numeric value to a float.

    In the returned `Ending`, the value is None, a string or a float. A dictionary is split into its
    `reward`, which becomes the value, and the metrics. Any other value becomes an `InvalidResult`
    error.
    """
    value = ending.value
    if value is None or isinstance(value, str):
        return ending
    entries = value if isinstance(value, Mapping) else {"reward": value}
    numbers = {name: as_float(entry) for name, entry in entries.items()}
    reward = numbers.pop("reward", None)
    metrics = {
        encodable(name): number
        for name, number in numbers.items()
        if isinstance(name, str) and name and number is not None
    }
    if reward is None or math.isnan(reward):
        problem = (
            f"It returned {reprlib.repr(value):.80}. Return the final answer as text, which the"
            " reward scores, or the reward as a finite number, alone or as in {'reward': 1.0}."
        )
    elif invalid := [name for name in numbers if name not in metrics]:
        entry = reprlib.repr({invalid[0]: entries[invalid[0]]})
        problem = (
            f"It returned a dictionary with the entry {entry:.80}. Each entry is logged, so it"
            " needs a name and a number."
        )
    else:
        return ending._replace(value=reward, metrics=metrics)
    return ending._replace(value=None, error=InvalidResult(problem))


def as_float(value: Any) -> float | None:
    """Converts a number to a float. Returns None for other values, and for infinity in float32.

    NumPy and PyTorch scalars count as numbers.
    """
    scalar = value.item() if getattr(value, "ndim", None) == 0 else value
    if isinstance(scalar, Decimal):
        scalar = float(scalar)
    if not isinstance(scalar, int | float | Fraction):
        return None
    return None if scalar < -MAX_REWARD or scalar > MAX_REWARD else float(scalar)


def is_policys_number(value: object, message: Mapping[str, Any]) -> bool:
    """Returns whether an agent's return value seems to be the policy's answer, not a reward.

    That is the case if `value` is an integer above 1 that appears in `message`. Such a number is
    above the usual range of rewards.
    """
    if not (isinstance(value, int | float) and 1 < value <= MAX_REWARD and value == int(value)):
        return False
    calls = (call["function"]["arguments"] for call in message.get("tool_calls", ()))
    return str(int(value)) in re.findall(r"\d+", " ".join([message["content"] or "", *calls]))


def is_deadline(error: BaseException) -> bool:
    """Returns whether the error ends a wait for other code, as with `asyncio.wait_for`.

    Such a timeout is not an outage. Like `environment.seconds`, it may have ended a program that
    the policy wrote.
    """
    # The timeout of a connection has an error number, also if asyncio raises it.
    if type(error) is not TimeoutError or error.errno is not None:
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames) and frames[-1].f_globals.get("__name__", "").startswith(DEADLINE_MODULES)


def reports_refusal(error: BaseException, message: str, seen: tuple[object, ...] = ()) -> bool:
    """Returns whether an exception only passes on the endpoint's error with this message.

    Agent frameworks quote that error in their own, or raise theirs `from` it. An exception's
    context does not count, since an agent may score its episode in the `except` block.

    Args:
        seen: the exceptions that led to this one, which may form a cycle.
    """
    if error in seen:
        return False
    seen = (*seen, error)
    if isinstance(error, BaseExceptionGroup):
        return all(reports_refusal(member, message, seen) for member in error.exceptions)
    if message in str(error):
        return True
    return error.__cause__ is not None and reports_refusal(error.__cause__, message, seen)


def is_users_file(path: str) -> bool:
    return not any(folder in path for folder in LIBRARY_FOLDERS)


def describe_error(error: BaseException, groups: tuple[BaseException, ...] = ()) -> str:
    """Describes an exception with its root cause, or the members of an exception group.

    Args:
        groups: the exception groups that are already being described. They are skipped as causes,
            since a member that is raised again has its own group as its cause.
    """
    if isinstance(error, BaseExceptionGroup):
        members = (describe_error(member, (*groups, error)) for member in error.exceptions)
        return "; ".join([*dict.fromkeys(members)][:MAX_MEMBERS])
    text = describe_exception(error)
    cause = first_cause(error)
    if cause in groups:
        return text
    if isinstance(cause, BaseExceptionGroup):
        wrapper = "" if error in cause.exceptions else f"{text}, caused by "
        return wrapper + describe_error(cause, groups)
    if cause is error or one_line(cause) in text:  # The message already includes the cause.
        return text
    return f"{text}, caused by {describe_exception(cause)}"


def first_cause(error: BaseException) -> BaseException:
    """Returns the root cause of an exception, which frameworks wrap in their own exceptions."""
    chain = [error]
    while not isinstance(chain[-1], BaseExceptionGroup):
        earlier = [cause for cause in causes(chain[-1]) if cause not in chain]
        if not earlier:
            break
        chain.append(earlier[0])
    return chain[-1]


def describe_exception(error: BaseException) -> str:
    """Describes an exception, with the last line of the user's own code in its traceback."""
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames if is_users_file(frame.filename)]
    place = f" ({own[-1].filename.rpartition('/')[2]}, line {own[-1].lineno})" if own else ""
    return f"{type(error).__name__}: {shorten(one_line(error), MAX_MESSAGE)}{place}"
