"""The record of a response that was made with tools or by an agent."""

from __future__ import annotations

from typing import NamedTuple


class Episode(NamedTuple):
    """How a response used tools, or how its agent ran."""

    turns: int = 1  # answers of the policy
    calls: int = 0  # of tools
    invalid_calls: int = 0  # that could not be parsed, or name no tool
    seconds: float = 0.0  # in tools and the environment
    failed: str | None = None  # why the environment failed; the response then does not train
    tool_errors: int = 0  # calls in which the tool raised
    sequences: int | None = None  # that the calls of the agent form; None without an agent
    error: str | None = None  # that the agent raised, or a game that then did not finish
    limit: str | None = None  # the setting at which the agent or the game was stopped
    retries: int = 0  # requests that the agent's client sent again
    refused_calls: int = 0  # requests of the agent that got an error
    skipped_calls: int = 0  # of tools, in the last turn that environment.max_turns allows

    @property
    def is_aborted(self) -> bool:
        """Whether an agent or a game ended without a result, which the policy may have caused."""
        return self.failed is None and (self.error is not None or self.limit is not None)
