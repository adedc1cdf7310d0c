"""Uses an agent, a function that gets a client and a data row, as the environment of a run."""

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import cached_property, partial
from random import Random
from typing import Annotated, Any

from transformers import PreTrainedTokenizerBase

from rlzoo.data.environment import OnResponse
from rlzoo.data.environment_targets import check_agent, import_path, tool_name
from rlzoo.data.prompt_log import log_first_prompt
from rlzoo.data.templates import PromptTemplate
from rlzoo.declarations import Effect
from rlzoo.engines.base import Request, SamplingParams
from rlzoo.environments.agents.chat_api import ChatRequest
from rlzoo.environments.agents.clients import awaited_rewards, make_async_client, make_client
from rlzoo.environments.agents.endpoint import Endpoint
from rlzoo.environments.agents.episode import AgentEpisode, Limits
from rlzoo.environments.agents.episodes import AgentEpisodes
from rlzoo.environments.agents.event_loop import AgentLoop, Owner
from rlzoo.environments.agents.outcomes import (
    Ending,
    InvalidResult,
    NotAwaited,
    is_policys_number,
)
from rlzoo.environments.agents.rendering import Renderer
from rlzoo.environments.agents.threads import in_thread
from rlzoo.environments.failures import check_failures
from rlzoo.environments.priority import episode_priorities
from rlzoo.environments.record import EpisodeRecord
from rlzoo.environments.turn_ends import episode_stop_ids
from rlzoo.errors import UserError, shorten
from rlzoo.rewards.inputs import copy_containers
from rlzoo.rewards.threads import replaced_functions
from rlzoo.types import Episode, Prompt
from rlzoo.utils.introspection import VARIADIC, checked
from rlzoo.utils.ranks import world
from rlzoo.utils.rng import derive_seed
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.values import AtLeast1, Positive, Share
from rlzoo.utils.warn_once import WarnOnce

log = logging.getLogger(__name__)

# These sampling parameters come from the run's config; an agent's requests cannot change them.
SAMPLING = ("temperature", "top_p", "top_k", "seed")


@checked
class Agent:
    """Runs the user's agent function for each episode, and records its requests to the policy.

    conf/environment/agent.yaml describes the arguments that are not listed here.

    Args:
        target: your function `target(client, **row)`. `client` is an `openai.OpenAI`, or an
            `openai.AsyncOpenAI` for an `async def`. Return the final answer as text, or the reward
            as a number, or a dictionary with the `reward` and further numbers to log. If it
            returns None, the reward is the sum of the rewards from `set_reward`, or else the score
            of the policy's last answer. A parameter `is_training` is False in a validation or an
            evaluation.
    """

    # The environment has no tools, since an agent sends its own with each request.
    tools: Mapping[str, Any] = {}
    # An agent program may compute the reward itself, so the dataset's reference answers are not
    # checked before the run.
    may_give_reward = True
    # The agent writes its own prompts, which may differ from those of the data.
    writes_prompts = True

    def __init__(
        self,
        target: str | Callable[..., Any] | None,
        max_turns: AtLeast1 = 64,
        max_tokens: AtLeast1 | None = None,
        seconds: Annotated[Positive, Effect.NOTHING] = 600.0,
        max_episodes: Annotated[AtLeast1, Effect.NOTHING] = 1024,
        describe: bool = True,
        max_failures: Annotated[Share, Effect.NOTHING] = 0.1,
        describe_format: bool = True,
        score_at_turn_limit: bool = False,
    ) -> None:
        self.target: Any = import_path(target) if isinstance(target, str) else target
        check_agent(self.target)
        self.name = tool_name(self.target)
        self.limits = Limits(
            max_turns, max_tokens, seconds, score_at_turn_limit=score_at_turn_limit
        )
        # The maximum context lengths in tokens, for training and for validation. The run sets them
        # later.
        self.max_context_tokens = 0
        self.val_context_tokens = 0
        self.max_episodes = max_episodes
        self.describe = describe
        self.describe_format = describe_format
        self.max_failures = max_failures
        # Each renderer turns an agent's messages into a prompt with one prompt template. The
        # training data's renderer comes first, if there is one, followed by those of the evaluation
        # datasets.
        self.renderers: list[Renderer] = []
        # The event loop of an `async def` agent, while the agent runs.
        self.loop: AgentLoop | None = None
        self.num_replaced_loops = 0
        # The running and queued episodes, grouped by rollout step, with the oldest step first.
        self.open_episodes: list[AgentEpisodes] = []
        self._warn_once = WarnOnce(log)
        self.has_logged_prompt = False
        # The most recent episodes in an unbroken series of failures. The list is cleared when
        # `check_episodes` gets an episode that has not failed.
        self.failed_in_a_row: Sequence[Episode] = ()
        # Whether any episode has ended with a result.
        self.has_had_result = False

    # The following methods are the environment interface that a run calls; see
    # `rlzoo.data.environment.Environment`.

    @property
    def stop_ids(self) -> Sequence[int]:
        return sorted({token_id for renderer in self.renderers for token_id in renderer.stop_ids})

    def prepare(
        self, template: PromptTemplate, tokenizer: PreTrainedTokenizerBase, stop_ids: Sequence[int]
    ) -> None:
        # Set an empty tool list, so that any tools listed in the dataset are left out of the
        # prompts.
        template.add_tools([])
        stop_ids = episode_stop_ids(template, tokenizer, stop_ids)
        renderer = Renderer(template, tokenizer, stop_ids, self.describe, self.describe_format)
        renderer.tool_format("[]").report(self._warn_once)
        self.renderers.append(renderer)

    def begin(
        self,
        prompts: Sequence[Prompt],
        requests: Sequence[Request],
        params: SamplingParams,
        on_response: OnResponse,
        notify: Callable[[], None] | None = None,
    ) -> AgentEpisodes:
        episodes = {}
        context = self.max_context_tokens
        if not any(request.is_training for request in requests):
            context = max(context, self.val_context_tokens)
        limits = self.limits._replace(context_tokens=context)
        for i, (prompt, request) in enumerate(zip(prompts, requests, strict=True)):
            renderer = self._renderer(prompt).of_source(prompt.source)
            for k, seed in enumerate(request.seeds):
                record = EpisodeRecord(prompt)
                episodes[i, k] = AgentEpisode(record, request, seed, params, limits, renderer)
        return AgentEpisodes(self, episodes, episode_priorities(requests), on_response, notify)

    def start(self, prompt: Prompt) -> tuple[None, None]:
        """Returns (None, None): an agent has no environment object and no initial observation."""
        return None, None

    def release(self, instance: Any, failed: bool = False) -> None:
        """Does nothing, since an agent has no environment object to release."""

    def check_episodes(self, episodes: Sequence[Episode | None]) -> None:
        """Raises a UserError if too many episodes failed; warns once about other problems."""
        ended = [episode for episode in episodes if episode is not None]
        self._check_results(ended)
        self.failed_in_a_row = check_failures(episodes, self.max_failures, self.failed_in_a_row)
        for episode in ended:
            if episode.failed is not None:
                self.warn_once(
                    "failed",
                    f"{episode.failed}. These episodes are excluded from training.",
                )
            elif episode.error is not None and episode.has_crashed:
                error = episode.error.rstrip(".")
                self.warn_once(
                    episode.error.partition(":")[0],
                    f"The agent {self.name} raised {error}. These episodes get the lowest reward"
                    " in their step, since the policy's text may have caused the error.",
                )
            elif episode.is_aborted and episode.limit is not None:
                reason = episode.error or f"environment.{episode.limit}"
                self.warn_once(
                    episode.limit,
                    f"An episode hit a limit: {reason.rstrip('.')}. These episodes get the lowest"
                    " reward in their step (agent/limit_reached).",
                )

    def _check_results(self, episodes: Sequence[Episode]) -> None:
        """Raises a UserError for an unawaited `set_reward` or an invalid return value.

        An invalid return value is tolerated once any episode has had a valid one, since the
        policy's text may have caused it.
        """
        self.has_had_result |= any(not (each.failed or each.is_aborted) for each in episodes)
        for episode in episodes:
            kind, _, message = (episode.error or "").partition(": ")
            is_invalid = kind == InvalidResult.__name__ and not self.has_had_result
            if is_invalid or kind == NotAwaited.__name__:
                raise UserError(f"agent={self.name}: {message}")

    def close(self) -> None:
        if self.loop is not None and not self.loop.is_closed:
            self.loop.release(self)
        self.loop = None
        if endpoint := vars(self).pop("endpoint", None):
            endpoint.close()

    # `AgentEpisodes` calls the following methods while it runs the agent's episodes.

    @cached_property
    def endpoint(self) -> Endpoint:
        return Endpoint()

    def replace_loop(self) -> None:
        """Abandons the current event loop. The next episode starts a new one."""
        if self.loop is not None:
            self.loop.close()
        self.loop = None
        self.num_replaced_loops += 1

    def blocking_key(self) -> object:
        """Returns the API key of the episode whose code blocks the event loop, or None."""
        owner = None if self.loop is None else self.loop.blocking_owner()
        return None if owner is None else owner.api_key

    def wait_until_idle(self) -> None:
        """Waits until the agent's coroutines are all blocked, and so send no further requests.

        It gives up after `event_loop.RESPONSE_SECONDS`.
        """
        if self.loop is not None:
            self.loop.wait_until_idle()

    def launch(self, prompt: Prompt, api_key: str, is_training: bool) -> Future[Ending]:
        """Starts the agent's function for one episode.

        The seed of its `random` depends only on the prompt, so that the episodes of a group do not
        differ by luck.
        """
        arguments = self._arguments(prompt, is_training)
        endpoint = self.endpoint
        generator = Random(derive_seed(prompt.id))

        def run() -> Ending:
            try:
                with awaited_rewards():
                    return Ending(self.target(make_client(endpoint, api_key), **arguments))
            except BaseException as error:
                # BaseException also catches an agent's call of `sys.exit`.
                return Ending(error=error)

        async def run_async() -> Ending:
            try:
                client = await make_async_client(endpoint, api_key)
                with replaced_functions(generator), awaited_rewards():
                    return Ending(await self.target(client, **arguments))
            except BaseException as error:
                # BaseException also catches the cancellation of the agent's task.
                return Ending(error=error)

        if is_async(self.target):
            self.loop = AgentLoop.shared("rlzoo-agent-loop")
            return self.loop.submit_for(Owner(self, api_key), run_async())
        return in_thread(run, generator)

    def note_parameters(self, request: ChatRequest, episode: AgentEpisode) -> None:
        """Warns once about each parameter of an agent's request that has no effect."""
        for name, value in request.not_applied(episode.renderer.template_arguments).items():
            if name in SAMPLING and value == getattr(episode.params, name, None):
                continue
            reason = "training requires unconstrained sampling"
            if name in SAMPLING:
                reason = "the run's sampling settings and seed take precedence"
            elif name.startswith("chat_template_kwargs."):
                reason = "the chat template has no such argument"
            shown = shorten(repr(value), 60)
            self.warn_once(name, f"The agent's {name}={shown} is ignored: {reason}.")

    def note_prompt(self, token_ids: Sequence[int]) -> None:
        """Logs the prompt of the agent's first request to the policy."""
        if not self.has_logged_prompt and world()[0] == 0:
            prompt = Prompt("", "", "", token_ids=tuple(token_ids))
            log_first_prompt(prompt, self.renderers[0].tokenizer, source="the agent")
        self.has_logged_prompt = True

    def note_result(self, value: object, record: EpisodeRecord) -> None:
        """Warns if the agent seems to return the policy's numeric answer instead of a reward."""
        if record.messages and is_policys_number(value, record.messages[-1]):
            self.warn_once(
                "number",
                f"The agent {self.name} returned {value}, which also appears in the policy's last"
                " answer. A returned number is treated as the episode's reward. If it is the final"
                " answer, return str(...) instead.",
            )

    def warn_once(self, subject: str, message: str) -> None:
        if world()[0] == 0:
            self._warn_once(message, kind=subject)

    def _renderer(self, prompt: Prompt) -> Renderer:
        """Returns the `Renderer` (message formatter) whose prompt template produced `prompt`."""
        first, *others = self.renderers
        if others and not first.has_made(prompt):
            return next((each for each in others if each.has_made(prompt)), first)
        return first

    def _arguments(self, prompt: Prompt, is_training: bool = False) -> dict[str, Any]:
        """Returns copies of the row's columns that the agent's function takes as arguments.

        `question` and `answer` are the values that the reward uses, even if the row has other
        columns with these names. A parameter named `row` gets all columns unchanged.
        """
        template = self._renderer(prompt).template.of_source(prompt.source)
        row: dict[str, Any] = {"answer": "", **prompt.row}
        if prompt.answer:
            row["answer"] = prompt.reference
        if prompt.question:
            row |= {"question": prompt.question, "prompt": template.messages(prompt)}
        built_in = [name for name in ("question", "answer", "prompt") if name in row]
        signature = call_signature(self.target)
        client, *parameters = signature.parameters.values()
        named = [x.name for x in parameters if x.kind not in VARIADIC]
        if "row" in named:
            row.setdefault("row", dict(prompt.row))
        if "is_training" in named:
            row["is_training"] = is_training
        row = copy_containers(row)
        if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
            row = {name: value for name, value in row.items() if name in signature.parameters}
        row.pop(client.name, None)
        if isinstance(self.target, partial):
            row = {name: value for name, value in row.items() if name not in self.target.keywords}
        try:
            signature.bind(None, **row)
        except TypeError as error:
            columns = ", ".join(dict.fromkeys([*built_in, *prompt.row]))
            fix = "" if prompt.question else " For a question, set data.question_column."
            raise UserError(
                f"agent={self.name} cannot be called for prompt {prompt.id}: {error}. Its"
                f" parameters after the client can be any of these columns: {columns}.{fix}"
            ) from None
        return row


def is_async(function: Callable[..., Any]) -> bool:
    """Returns whether a function, or the `__call__` of an object, is an `async def`."""
    if isinstance(function, partial):
        return is_async(function.func)
    candidates = (function, inspect.unwrap(function), type(function).__call__)
    return any(map(inspect.iscoroutinefunction, candidates))
