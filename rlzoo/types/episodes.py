"""Statistics of a response that was made with tools or by the user's agent program."""

from typing import NamedTuple


class Episode(NamedTuple):
    """Statistics of one response's tool use, or of one run of the user's agent program."""

    turns: int = 1  # how many times the policy answered
    calls: int = 0  # tool calls
    # Tool calls that could not be parsed or named an unknown tool.
    invalid_calls: int = 0
    seconds: float = 0.0  # time spent in tools and in the environment
    # Why the episode failed, if it did: the environment broke, or the agent program never called
    # the policy. Such a response does not train.
    failed: str | None = None
    tool_errors: int = 0  # tool calls that raised an exception
    # The number of training sequences that were built from the LLM requests of the user's agent
    # program. None without such a program.
    sequences: int | None = None
    # The exception that aborted the episode, if the episode is a run of the user's agent program or
    # an unfinished game.
    error: str | None = None
    # Which limit cut short the user's agent program or a game. It is the name of the limit's
    # setting, or "context" if an LLM request exceeded the context length.
    limit: str | None = None
    # The number of LLM requests that the client of the user's agent program retried.
    retries: int = 0
    # The number of LLM requests from the user's agent program that got an error response.
    refused_calls: int = 0
    # The number of tool calls that were not run, because the episode had reached
    # `environment.max_turns`.
    skipped_calls: int = 0
    # Whether the user's agent program still returned a result after it had reached the turn limit
    # (`environment.score_at_turn_limit`).
    is_scored_at_limit: bool = False

    @property
    def is_aborted(self) -> bool:
        """Whether an exception or a limit cut the episode short. The policy may be at fault.

        This applies to agent programs and games. A failure of the environment does not count, and
        neither does a limit after which the agent has still returned a result.
        """
        is_cut_off = self.limit is not None and not self.is_scored_at_limit
        return self.failed is None and (self.error is not None or is_cut_off)

    @property
    def has_crashed(self) -> bool:
        """Whether the episode was aborted by an exception that no limit explains.

        An agent can also crash after the turn limit, while it scores the episode. The error with
        which that limit refuses a request is not recorded in `error`.
        """
        return self.is_aborted and self.error is not None and self.limit in (None, "max_turns")
