"""The interface through which generation uses tools and agents (see `rlzoo.environments`)."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from transformers import PreTrainedTokenizerBase

from rlzoo.data.templates import PromptSource, PromptTemplate
from rlzoo.engines.base import FollowUps, Request, Response, SamplingParams
from rlzoo.models.loading import limits_of
from rlzoo.types import Episode, Prompt, Rollouts
from rlzoo.utils.targets import build

# The default prompt length in tokens, for computing the context limit of an agent program's
# requests. It applies if the run sets no prompt limit.
PROMPT_TOKENS = 1024
# The messages that follow the prompt, paired with the environment object of that episode.
Conversation = tuple[list[dict[str, Any]], Any]
# A callback for a response. Its arguments are the request's index, the response's index within that
# request, the response and the conversation.
OnResponse = Callable[[int, int, Response, Conversation], None]


class Episodes(FollowUps, Protocol):
    """The multi-turn episodes that run during one call of `Engine.generate`."""

    @property
    def requests(self) -> Sequence[Request]:
        """The initial requests to send to the engine."""

    def add(self, request: int, index: int, response: Response) -> None: ...
    def responses(self) -> list[Response]: ...
    def record(self, rollouts: Rollouts, keys: Sequence[tuple[int, int]] | None = None) -> None:
        """Writes the data of finished episodes into `rollouts`.

        `keys` selects them (default: all).
        """


class Environment(Protocol):
    """The object that the setting `environment=` builds: tools, a game or an agent."""

    # The user's environment class or agent program, which receives each data row's columns. None if
    # the environment consists only of tool functions.
    target: Any
    tools: Mapping[str, Any]  # tool name -> tool
    # The limit on prompt plus response tokens in one request from the user's agent program. The run
    # sets it. Other kinds of environment ignore it.
    max_context_tokens: int
    # The context limit during validation, which applies if it exceeds `max_context_tokens`.
    val_context_tokens: int

    @property
    def stop_ids(self) -> Sequence[int]:
        """The tokens that end a turn: those given to `prepare`, and those of the chat template."""

    def prepare(
        self, template: PromptTemplate, tokenizer: PreTrainedTokenizerBase, stop_ids: Sequence[int]
    ) -> None: ...
    def begin(
        self,
        prompts: Sequence[Prompt],
        requests: Sequence[Request],
        params: SamplingParams,
        on_response: OnResponse,
        notify: Callable[[], None] | None = None,
    ) -> AbstractContextManager[Episodes]:
        """Starts the episodes of `requests`, with lower priority than those started earlier.

        Args:
            notify: a callback for a caller that never blocks to wait for follow-up requests. It is
                called, from any thread, when such requests may be ready.
        """

    def start(self, prompt: Prompt) -> tuple[Any, str | None]: ...
    def release(self, instance: Any, failed: bool = False) -> None: ...
    def check_episodes(self, episodes: Sequence[Episode | None]) -> None: ...
    def close(self) -> None: ...


def context_tokens(
    max_prompt_tokens: int | None, max_response_tokens: int, tokenizer: PreTrainedTokenizerBase
) -> int:
    """Returns the limit on prompt plus response tokens, capped at the model's context length."""
    context = (max_prompt_tokens or PROMPT_TOKENS) + max_response_tokens
    return min(context, limits_of(tokenizer).longest or context)


def with_turn_ends(eos_ids: Sequence[int], environment: Environment | None) -> list[int]:
    """Adds the tokens that end the turns of a prepared environment, such as its tool calls."""
    return sorted({*eos_ids, *getattr(environment, "stop_ids", ())})


def make_environment(
    node: Mapping[str, Any] | None,
    sources: Iterable[PromptSource],
    tokenizer: PreTrainedTokenizerBase,
    stop_ids: Sequence[int],
) -> Environment | None:
    """Builds the configured environment, and adds its tools to each data set's prompt template.

    Args:
        stop_ids: the model's EOS tokens. The environment may add to them; see `with_turn_ends`.
    """
    if node is None:
        return None
    environment: Environment = build(node)
    for source in sources:
        environment.prepare(source.template, tokenizer, stop_ids)
        # Only `FilePrompts` and `Mixture` have the method `require`.
        if hasattr(source, "require"):
            source.require(row=environment.target is not None)
    return environment
