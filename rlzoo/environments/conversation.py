"""One episode with tools or in a game: the policy answers, gets a reply, and goes on."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from rlzoo.engines.base import Request, Response
from rlzoo.environments.calls.syntax import Call
from rlzoo.environments.record import EpisodeRecord, PolicyCall, as_ids, turn_seed
from rlzoo.environments.tools import Tool, ToolResult, ToolRunner
from rlzoo.errors import EnvironmentFailure, UserError
from rlzoo.models.tokenizer import response_text
from rlzoo.redaction import redact
from rlzoo.rewards.inputs import OPENS_THINK, without_stop
from rlzoo.utils.rng import derive_seed


@dataclass(eq=False)
class Conversation:
    """An episode in which the policy calls tools."""

    environment: ToolRunner
    record: EpisodeRecord
    request: Request  # the request for the first answer
    index: int  # the index of this episode among the request's responses
    max_tokens: int  # the limit on all answers and tool results together
    # The engine's (request index, response index) of the latest answer.
    last_answer: tuple[int, int] = (0, 0)
    stop_strings: Sequence[str] = ()

    def __post_init__(self) -> None:
        assert self.environment.format is not None, "Environment.prepare was not called"
        self.prompt = self.record.prompt
        format_ = self.environment.source_formats.get(self.prompt.source, self.environment.format)
        self.format = format_.with_arguments(self.prompt.template_arguments)
        self.opens_think = self.prompt.opens_think  # whether the next answer begins in its thinking
        # The token ids that the policy reads before its next answer.
        self.context = as_ids(self.request.token_ids)
        self.tools: dict[str, Tool] = {}

    def reply(self, response: Response) -> Request | None:
        """Runs the environment on an answer, and returns the request for the next turn.

        The result is None if the episode ends.
        """
        record = self.record
        started = time.perf_counter()
        record.calls.append(PolicyCall(self.context, response))
        record.truncated = response.truncated
        try:
            results = self._results(response)
            return self._next_request(results) if results else None
        except EnvironmentFailure as error:
            record.episode = record.episode._replace(failed=redact(str(error)))
            return None
        finally:
            record.count(seconds=time.perf_counter() - started)

    def _results(self, response: Response) -> list[ToolResult]:
        """Runs the tools that an answer calls; returns an empty list if the episode ends."""
        text = self.format.tokenizer.decode(response.token_ids, clean_up_tokenization_spaces=False)
        if self.opens_think:
            _, text = self.format.thoughts.split(str(text), is_open=True)
        calls = [] if response.truncated else self.format.parse(str(text))
        self._receive(response, calls)
        if self._is_last_turn():
            self.record.count(skipped_calls=len(calls))
            return []
        results = []
        for i, call in enumerate(calls):
            self.record.count(calls=1, invalid_calls=call.error is not None)
            results.append(self.environment.run_tool(self.tools, call, self._environment_seed(i)))
            self.record.count(tool_errors=results[-1].raised)
        return results

    def _receive(self, response: Response, calls: Sequence[Call]) -> None:
        """Records an answer and its valid tool calls as a message in TRL's format.

        The first answer also starts the environment instance.
        """
        text = response_text(self.format.tokenizer, response.token_ids, self.format.stop_ids)
        functions = [
            {"type": "function", "function": {"name": call.name, "arguments": dict(call.arguments)}}
            for call in calls
            if call.error is None
        ]
        message: dict[str, Any] = {"role": "assistant", "content": text}
        if self.opens_think:
            message[OPENS_THINK] = True
        self.record.messages.append(message | ({"tool_calls": functions} if functions else {}))
        if len(self.record.calls) == 1:
            self._start()

    def _start(self) -> None:
        self.record.instance, observation = self.environment.start(self.prompt)
        if observation != self.prompt.observation:
            raise UserError(
                f"environment: {self.environment.name}.reset returned a different observation for"
                f" the same row (prompt {self.prompt.id}): {observation!r:.80} instead of"
                f" {self.prompt.observation!r:.80}. All responses to a prompt must see the same"
                " text. Derive any randomness from a dataset column, such as a seed."
            )
        self.tools = self.environment.tools_of(self.record.instance)

    def _is_last_turn(self) -> bool:
        return len(self.record.calls) >= self.environment.max_turns

    def _environment_seed(self, call_index: int = 0) -> int:
        """Returns the seed for the random numbers of a tool call.

        It is the same for all responses to a prompt, so that they do not differ by luck.

        Args:
            call_index: the position of the call among the tool calls of the answer.
        """
        seed = derive_seed(self.prompt.id, len(self.record.calls))
        return seed if call_index == 0 else derive_seed(seed, "call", call_index)

    def _next_request(self, results: Sequence[ToolResult]) -> Request | None:
        """Builds the request for the turn that follows the tool results.

        Returns None if the results do not fit within the response's token limit.
        """
        known = self.record.calls[-1].token_ids.tolist()
        remaining = len(self.request.token_ids) + self.max_tokens - len(known)
        added = self._continuation(results, known[-1])
        results = [*results]
        for i in sorted(range(len(results)), key=lambda i: -len(results[i].text)):
            if len(added) < remaining:
                break
            results[i] = self.environment.shorten(results[i])
            added = self._continuation(results, known[-1])
        if len(added) >= remaining:
            self.record.truncated = True
            return None
        self.record.messages += map(self._message, results)
        token_ids = (*known, *added)
        self.context = as_ids(token_ids)
        self.opens_think = self.format.thoughts.is_open_after(
            str(self.format.tokenizer.decode(added))
        )
        return Request(
            token_ids,
            (turn_seed(self.request.seeds[self.index], len(self.record.calls) + 1),),
            max_tokens=remaining - len(added),
            continues=self.last_answer,
            media_hash=self.request.media_hash,
        )

    def _message(self, result: ToolResult) -> dict[str, Any]:
        return result.message()

    def _continuation(self, results: Sequence[ToolResult], last_token: int) -> list[int]:
        pairs = [(result.name, result.text) for result in results]
        token_ids = self.format.continuation(pairs, self.record.episode.calls - len(results))
        # The answer ended with a stop string, so the template's end token must be added.
        if last_token not in self.format.stop_ids:
            token_ids.insert(0, self.format.end_token())
        return token_ids


class GameConversation(Conversation):
    """An episode in which each answer is the action of a `Game`.

    The episode counts as aborted (`Episode.is_aborted`) if the policy has avoided moves that might
    have lowered its reward. That happens if the token limit cuts it off, or if `step` has raised an
    error and the turns then run out.
    """

    # The first error that the game's `step` has raised. It is reset to None if the game finishes.
    error: str | None = None

    def reply(self, response: Response) -> Request | None:
        request = super().reply(response)
        if request is None:
            limit = "max_response_tokens" if self.record.truncated else None
            self.record.episode = self.record.episode._replace(limit=limit, error=self.error)
        return request

    def _results(self, response: Response) -> list[ToolResult]:
        self._receive(response, calls=[])
        game = self.record.instance
        turn = self.record.calls[-1]
        turn.state = game.observation
        turn.reward = 0.0
        if response.truncated:
            return []
        action = without_stop(self.record.messages[-1]["content"], self.stop_strings)
        steps = []

        def step() -> str:
            steps.append(game.play(action))
            return str(game.observation)

        result = self.environment.run_tool({"step": step}, Call("step"), self._environment_seed())
        self.record.count(calls=1, tool_errors=result.raised)
        if steps:
            turn.reward = steps[0].reward
        is_done = bool(steps) and steps[0].is_done
        self.error = None if is_done else self.error or result.error
        return [] if is_done or self._is_last_turn() else [result]

    def _message(self, result: ToolResult) -> dict[str, Any]:
        return {"role": "user", "content": result.text}
