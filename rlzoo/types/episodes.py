"""The statistics of a response that was made with tools or by an agent."""

from __future__ import annotations

from typing import NamedTuple


class Episode(NamedTuple):
    """Statistics of one response's tool use, or of its agent's run."""

    turns: int = 1  # how many times the policy answered
    calls: int = 0  # tool calls
    # Tool calls that could not be parsed or named an unknown tool.
    invalid_calls: int = 0
    seconds: float = 0.0  # time spent in tools and in the environment
    # Why the environment failed, if it did. Such a response does not train.
    failed: str | None = None
    tool_errors: int = 0  # tool calls that raised an exception
    # How many training sequences the agent's requests to the policy were merged into. None without
    # an agent.
    sequences: int | None = None
    # The exception that ended an agent, or a game before it was finished.
    error: str | None = None
    # The name of the setting whose limit stopped the agent or the game.
    limit: str | None = None
    retries: int = 0  # requests that the agent's client sent again
    refused_calls: int = 0  # requests from the agent that were answered with an error
    # The number of tool calls that were not run, because the episode had reached
    # `environment.max_turns`.
    skipped_calls: int = 0

    @property
    def is_aborted(self) -> bool:
        """Whether an agent or a game ended without a result, possibly by the policy's fault."""
        return self.failed is None and (self.error is not None or self.limit is not None)
