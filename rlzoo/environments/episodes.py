"""Responses of several turns: the policy answers, tools reply, the policy goes on.

Episodes do not wait for each other. Tools run in threads while the engine generates other answers.
"""

import time
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from typing import Any, Literal, Self

import torch
from torch import Tensor

from rlzoo.data.environment import OnResponse
from rlzoo.engines.base import Request, Response, join_responses
from rlzoo.environments.chat import Call
from rlzoo.environments.tools import EnvironmentFailure, Tool, ToolResult, ToolRunner
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import response_text
from rlzoo.rewards.base import Verdict
from rlzoo.rng import derive_seed
from rlzoo.types import Episode, Prompt, Rollouts


@dataclass(eq=False)
class Conversation:
    """One episode."""

    environment: ToolRunner
    prompt: Prompt
    request: Request  # of the first answer
    index: int  # of the response in its request
    max_tokens: int  # of all answers and results together
    parts: list[Response] = field(default_factory=list)  # answers, and what the template adds
    generated: list[bool] = field(default_factory=list)  # whether each part is an answer
    # After the prompt; the last one is the final answer
    messages: list[dict[str, Any]] = field(default_factory=list)
    instance: Any = None  # of the environment class
    tools: dict[str, Tool] | None = None
    episode: Episode = Episode()
    last_answer: tuple[int, int] = (0, 0)  # (request, index in it), as the engine counts them

    def __post_init__(self) -> None:
        assert self.environment.format is not None, "Environment.prepare was not called"
        self.format = self.environment.format.with_arguments(self.prompt.template_arguments)
        self.prompt_ids = self.request.token_ids
        self.seed = self.request.seeds[self.index]

    def reply(self, response: Response) -> Request | None:
        """Runs the tools that an answer calls; the request for the next answer, None at the end."""
        started = time.perf_counter()
        try:
            return self._reply(response)
        except EnvironmentFailure as error:
            self.episode = self.episode._replace(failed=str(error))
            return None
        finally:
            seconds = self.episode.seconds + time.perf_counter() - started
            self.episode = self.episode._replace(seconds=seconds)

    def _reply(self, response: Response) -> Request | None:
        self._append(response, generated=True)
        text = self.format.tokenizer.decode(response.token_ids, clean_up_tokenization_spaces=False)
        text = f"<think>{text}" if self.prompt.opens_think else str(text)
        calls = [] if response.truncated else self.format.parse(text)
        self.messages.append(self._message(response, calls))
        if self.tools is None:
            self.tools = self._start()
        if not calls or self.episode.turns >= self.environment.max_turns:
            return None
        # The same for all responses to a prompt, so that luck is no difference between them
        seed = derive_seed(self.prompt.id, self.episode.turns)
        results = [self.environment.run_tool(self.tools, call, seed) for call in calls]
        invalid = sum(call.error is not None for call in calls)
        self.episode = self.episode._replace(
            calls=self.episode.calls + len(calls),
            invalid_calls=self.episode.invalid_calls + invalid,
        )
        remaining = self.max_tokens - sum(len(part.token_ids) for part in self.parts)
        added = self._continuation(results)
        if len(added) >= remaining:
            results = [self.environment.shorten(result) for result in results]
            added = self._continuation(results)
        remaining -= len(added)
        if remaining <= 0:
            self.parts[-1] = response._replace(truncated=True)
            return None
        self.messages += [result.message() for result in results]
        self._append(Response(added, torch.zeros(len(added)), False, 0), generated=False)
        self.episode = self.episode._replace(turns=self.episode.turns + 1)
        token_ids = torch.cat([part.token_ids for part in self.parts]).tolist()
        seed = derive_seed(self.seed, "turn", self.episode.turns)
        return Request(
            (*self.prompt_ids, *token_ids),
            (seed,),
            max_tokens=remaining,
            continues=self.last_answer,
            media_hash=self.request.media_hash,
        )

    def _start(self) -> dict[str, Tool]:
        """Starts the environment, once the first answer has come; its tools."""
        self.instance, observation = self.environment.start(self.prompt)
        if observation != self.prompt.observation:
            raise UserError(
                f"environment: {self.environment.name}.reset returned another text for the same"
                f" row (prompt {self.prompt.id}): {observation!r:.80} instead of"
                f" {self.prompt.observation!r:.80}. All responses to a prompt must see the same"
                " text. Take random choices from a column of the row, such as a seed."
            )
        return self.environment.tools_of(self.instance)

    def _message(self, response: Response, calls: Sequence[Call]) -> dict[str, Any]:
        """An answer as in TRL, with its valid calls."""
        text = response_text(self.format.tokenizer, response.token_ids, self.format.stop_ids)
        functions = [
            {"type": "function", "function": {"name": call.name, "arguments": dict(call.arguments)}}
            for call in calls
            if call.error is None
        ]
        message = {"role": "assistant", "content": text}
        return message | ({"tool_calls": functions} if functions else {})

    def _continuation(self, results: Sequence[ToolResult]) -> Tensor:
        pairs = [(result.name, result.text) for result in results]
        token_ids = self.format.continuation(pairs)
        if int(self.parts[-1].token_ids[-1]) not in self.format.stop_ids:  # but a stop string
            token_ids.insert(0, self.format.end_token())
        return torch.tensor(token_ids, dtype=torch.long)

    def _append(self, part: Response, generated: bool) -> None:
        self.parts.append(part)
        self.generated.append(generated)

    def response(self) -> Response:
        """All tokens after the prompt; log-probs are 0 where nothing was sampled."""
        return join_responses(self.parts)

    def mask(self) -> Tensor:
        """[L] bool, see `Rollouts.generated`."""
        pairs = zip(self.parts, self.generated, strict=True)
        return torch.cat([torch.full((len(part.token_ids),), value) for part, value in pairs])


@dataclass(eq=False)
class Episodes:
    """The episodes of a call of `Engine.generate`; its `follow_ups`."""

    environment: ToolRunner
    prompts: Sequence[Prompt]  # of each request
    requests: Sequence[Request]
    max_tokens: int  # of each episode
    on_response: OnResponse  # called for each episode as it ends, in the thread that calls `take`

    def __post_init__(self) -> None:
        self.num_requests = len(self.requests)
        self.conversations = {
            (i, k): Conversation(self.environment, self.prompts[i], request, k, self.max_tokens)
            for i, request in enumerate(self.requests)
            for k in range(len(request.seeds))
        }
        self.ended: dict[tuple[int, int], Conversation] = {}
        self.turns: dict[int, tuple[int, int]] = {}  # index of a follow-up -> conversation
        self.replies: dict[tuple[int, int], Future[Request | None]] = {}
        self.executor = ThreadPoolExecutor(self.environment.threads, "rlzoo-episode")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.executor.shutdown(wait=False, cancel_futures=True)

    @property
    def is_open(self) -> bool:
        return bool(self.conversations)

    def add(self, request: int, index: int, response: Response) -> None:
        """Gives an answer to its environment; the engine's `on_response`."""
        key = self.turns.pop(request, (request, index))
        conversation = self.conversations[key]
        conversation.last_answer = (request, index)
        self.replies[key] = self.executor.submit(conversation.reply, response)

    def take(self, wait_for: Literal["no", "any", "all"]) -> list[Request]:
        """See `FollowUps`."""
        new: list[Request] = []
        while self.replies:
            if wait_for == "all":
                wait(self.replies.values())
            elif wait_for == "any" and not new:
                wait(self.replies.values(), return_when=FIRST_COMPLETED)
            done = sorted(key for key, reply in self.replies.items() if reply.done())
            if not done:
                break
            for key in done:
                request = self.replies.pop(key).result()
                if request is None:
                    ended = self.conversations.pop(key)
                    self.ended[key] = ended
                    self.on_response(*key, ended.response(), (ended.messages, ended.instance))
                else:
                    self.turns[self.num_requests] = key
                    self.num_requests += 1
                    new.append(request)
            if new:
                break
        return new

    def responses(self) -> list[Response]:
        """All tokens after each prompt, in order, once all episodes have ended."""
        return [self.ended[key].response() for key in sorted(self.ended)]

    def record(self, rollouts: Rollouts) -> None:
        """Adds what tools did to the rollouts of these responses, and releases the instances.

        Responses whose environment failed become unverifiable, so that they neither train nor enter
        a baseline.
        """
        ended = [self.ended[key] for key in sorted(self.ended)]
        rollouts.generated = [conversation.mask() for conversation in ended]
        rollouts.episodes = [conversation.episode for conversation in ended]
        failed = [conversation.episode.failed is not None for conversation in ended]
        rollouts.verdicts[failed] = int(Verdict.UNVERIFIABLE)
        rollouts.rewards[failed] = 0.0
        for conversation, has_failed in zip(ended, failed, strict=True):
            conversation.environment.release(conversation.instance, has_failed)
