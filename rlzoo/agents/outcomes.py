"""What the end of an agent means for the reward of its episode."""

import math
import traceback
from numbers import Real
from typing import Any, NamedTuple

from rlzoo.environments.record import EpisodeRecord
from rlzoo.errors import UserError, one_line
from rlzoo.outages import is_outage
from rlzoo.rewards.agent_outcomes import AgentOutcome

LIBRARY_FOLDERS = ("/site-packages/", "/dist-packages/", "/lib/python3", "/rlzoo/agents/")


class Ending(NamedTuple):
    """How the agent's function ended: it returned a value, raised, or was stopped at a limit."""

    value: Any = None
    error: BaseException | None = None
    limit: str | None = None  # the name of its setting


def write_outcome(record: EpisodeRecord, ending: Ending, name: str) -> None:
    """Completes the record of an episode that has its calls.

    An outage, and an episode without a call, say nothing about the policy and do not train. After
    any other error and at a limit, the episode gets the lowest reward, because the policy may have
    caused it.

    Raises:
        UserError: the agent has returned neither text nor a finite number.
    """
    error = None if ending.error is None else describe_error(ending.error)
    limit = ending.limit
    if getattr(ending.error, "code", None) == "context_length_exceeded":
        limit = "context"
        record.truncated = True
    failed = None
    if ending.error is not None and (is_outage(ending.error) or not record.calls):
        failed = f"The agent {name} raised {error}"
    elif not record.calls:
        failed = f"The agent {name} made no call of the policy"
        failed += f" within environment.{limit}" if ending.limit else ""
    record.episode = record.episode._replace(failed=failed, error=error, limit=limit)
    if isinstance(ending.value, str):
        add_final_answer(record, ending.value)
    elif not record.calls:
        add_final_answer(record, "")
    turn_rewards = [call.reward for call in record.calls if call.reward is not None]
    earned = math.fsum(turn_rewards)
    if failed or error or limit:
        record.instance = AgentOutcome(min(earned, 0.0), is_aborted=True)
    elif isinstance(ending.value, str) or (ending.value is None and not turn_rewards):
        record.instance = AgentOutcome(earned, scores_text=True)
    else:
        record.instance = AgentOutcome(
            earned if ending.value is None else number(ending.value, name)
        )


def add_final_answer(record: EpisodeRecord, text: str) -> None:
    """Makes a text the last message, which rewards score."""
    if not record.messages or record.messages[-1]["content"] != text:
        record.messages.append({"role": "assistant", "content": text})


def number(value: Any, name: str) -> float:
    """The reward that an agent has returned, which may be a scalar of NumPy or PyTorch."""
    scalar = value.item() if getattr(value, "ndim", None) == 0 else value
    if isinstance(scalar, Real) and math.isfinite(scalar):
        return float(scalar)
    raise UserError(
        f"agent={name} returned {value!r:.80}. Return the final answer as text, which the reward"
        " scores, or the reward as a finite number."
    )


def describe_error(error: BaseException) -> str:
    """An exception, with the last line of the user's own code on its way."""
    frames = traceback.extract_tb(error.__traceback__)
    own = [f for f in frames if not any(folder in f.filename for folder in LIBRARY_FOLDERS)]
    place = f" ({own[-1].filename.rpartition('/')[2]}, line {own[-1].lineno})" if own else ""
    return f"{type(error).__name__}: {one_line(error):.300}{place}"
