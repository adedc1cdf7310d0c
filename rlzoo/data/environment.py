"""The tools of a policy, as generation uses them: see `rlzoo.environments`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from transformers import PreTrainedTokenizerBase

from rlzoo.data.templates import PromptSource, PromptTemplate
from rlzoo.engines.base import FollowUps, Request, Response, SamplingParams
from rlzoo.models.loading import limits_of
from rlzoo.types import Episode, Prompt, Rollouts
from rlzoo.utils.targets import build

PROMPT_TOKENS = 1024  # of the calls of an agent, if no run has set a limit
Conversation = tuple[list[dict[str, Any]], Any]  # messages after the prompt, and the instance
OnResponse = Callable[[int, int, Response, Conversation], None]  # (request, index in it, ...)


class Episodes(FollowUps, Protocol):
    """The conversations of a call of `Engine.generate`."""

    @property
    def requests(self) -> Sequence[Request]:
        """With which the engine starts."""

    def add(self, request: int, index: int, response: Response) -> None: ...
    def responses(self) -> list[Response]: ...
    def record(self, rollouts: Rollouts, keys: Sequence[tuple[int, int]] | None = None) -> None:
        """Adds what happened in some ended episodes, or in all, to the rollouts of these."""


class Environment(Protocol):
    """What `environment=` configures."""

    target: Any  # the class or agent that reads the columns of the data; None: only functions
    tools: Mapping[str, Any]  # by name
    max_context_tokens: int  # that the engine takes for a prompt with its answer; set by the run
    val_context_tokens: int  # the same in a validation, if that is more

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
        """The episodes of some requests. Those that were begun earlier come first.

        Args:
            notify: for a caller that never waits for follow-ups. It is called, in any thread, when
                there may be some to take.
        """

    def start(self, prompt: Prompt) -> tuple[Any, str | None]: ...
    def release(self, instance: Any, failed: bool = False) -> None: ...
    def check_episodes(self, episodes: Sequence[Episode | None]) -> None: ...
    def close(self) -> None: ...


def context_tokens(
    max_prompt_tokens: int | None, max_response_tokens: int, tokenizer: PreTrainedTokenizerBase
) -> int:
    """`Environment.max_context_tokens` for these limits, within the positions of the model."""
    context = (max_prompt_tokens or PROMPT_TOKENS) + max_response_tokens
    return min(context, limits_of(tokenizer).longest or context)


def make_environment(
    node: Mapping[str, Any] | None,
    sources: Iterable[PromptSource],
    tokenizer: PreTrainedTokenizerBase,
    stop_ids: Sequence[int],
) -> Environment | None:
    """The environment of the setting `environment`, with its tools in the prompts of all sources.

    Args:
        stop_ids: tokens that end an answer.
    """
    if node is None:
        return None
    environment: Environment = build(node)
    for source in sources:
        environment.prepare(source.template, tokenizer, stop_ids)
        if hasattr(source, "require"):  # `FilePrompts`
            source.require(row=environment.target is not None)
    return environment
