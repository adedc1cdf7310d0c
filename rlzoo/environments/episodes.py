"""Runs multi-turn episodes, in which the policy answers, tools reply, and the policy goes on.

Episodes do not wait for each other. Tools run in threads while the engine generates other answers.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from functools import partial
from typing import Literal, Self

from rlzoo.data.environment import OnResponse
from rlzoo.engines.base import Request, Response
from rlzoo.environments.abandoned import AbandonedInstances
from rlzoo.environments.conversation import Conversation, GameConversation
from rlzoo.environments.priority import PriorityPool, episode_priorities
from rlzoo.environments.record import EpisodeRecord, write_records
from rlzoo.environments.tools import ToolRunner
from rlzoo.types import Prompt, Rollouts

# When a run stops, it waits up to this many seconds for an environment's `reset` to return, so that
# it can close that environment.
RESET_SECONDS = 5.0


@dataclass(eq=False)
class Episodes:
    """Runs the episodes of one `Engine.generate` call, with tools or in a game.

    This object is passed to `generate` as `follow_ups`.
    """

    environment: ToolRunner
    pool: PriorityPool
    abandoned: AbandonedInstances
    prompts: Sequence[Prompt]  # the prompt of each request
    requests: Sequence[Request]
    max_tokens: int  # the token limit of an episode whose request sets none
    # Called for each episode as it ends, in the thread that calls `take`.
    on_response: OnResponse
    stop_strings: Sequence[str] = ()
    # Called whenever the environment has replied to an answer; see
    # `rlzoo.data.environment.Environment.begin`.
    notify: Callable[[], None] | None = None

    def __post_init__(self) -> None:
        self.priorities = episode_priorities(self.requests)
        self.requests = [
            request._replace(priority=self.priorities[i, 0])
            for i, request in enumerate(self.requests)
        ]
        self.num_requests = len(self.requests)
        self.records = {
            (i, k): EpisodeRecord(self.prompts[i])
            for i, request in enumerate(self.requests)
            for k in range(len(request.seeds))
        }
        kind = GameConversation if self.environment.is_game else Conversation
        self.conversations = {
            (i, k): kind(
                self.environment,
                record,
                self.requests[i],
                k,
                self.requests[i].max_tokens or self.max_tokens,
                stop_strings=self.stop_strings,
            )
            for (i, k), record in self.records.items()
        }
        # Maps the index of each next-turn request to its conversation's (request index, response
        # index).
        self.turns: dict[int, tuple[int, int]] = {}
        self.replies: dict[tuple[int, int], Future[Request | None]] = {}
        self.pool_priority = self.pool.next_priority()
        self.unreleased = {id(record): record for record in self.records.values()}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *exception: object) -> None:
        """Abandons all environment instances after an error or a stop.

        This includes instances in which a tool is still running, since the process may end before
        the tool returns.
        """
        if error_type is None:
            return
        running = {key: reply for key, reply in self.replies.items() if not reply.cancel()}
        started: list[Callable[[], None]] = []
        # Environments that are still in `reset` are closed last, since their `reset` may be waiting
        # for other environments to close.
        starting: list[Callable[[], None]] = []
        for key, record in [*self.records.items()]:
            if key in running and record.instance is None and self.environment.target is not None:
                starting.append(partial(self._abandon_after, running[key], record))
            elif record.instance is not None:
                started.append(partial(self._abandon, record))
        self.abandoned.add(started + starting)

    def _abandon_after(self, reply: Future[Request | None], record: EpisodeRecord) -> None:
        """Releases an environment whose `reset` was still running when the run stopped."""
        if record.instance is None:
            wait([reply], timeout=RESET_SECONDS)
        if record.instance is None:
            reply.add_done_callback(partial(self._abandon, record))
        else:
            self._abandon(record)

    def _abandon(self, record: EpisodeRecord, *_: object) -> None:
        self._release(record, failed=True)

    def _release(self, record: EpisodeRecord, failed: bool) -> None:
        """Releases an episode's environment, unless another thread has already done so.

        A stop of the run and the reward's thread may both try.
        """
        # `pop` is atomic, so only one thread gets the record.
        if self.unreleased.pop(id(record), None) is not None:
            self.environment.release(record.instance, failed)

    @property
    def is_open(self) -> bool:
        return bool(self.conversations)

    def add(self, request: int, index: int, response: Response) -> None:
        """Passes an answer to its environment. This is the engine's `on_response` callback."""
        key = self.turns.pop(request, (request, index))
        conversation = self.conversations[key]
        conversation.last_answer = (request, index)
        reply = self.pool.submit(partial(conversation.reply, response), self.pool_priority)
        self.replies[key] = reply
        if (notify := self.notify) is not None:
            reply.add_done_callback(lambda _: notify())

    def take(self, wait_for: Literal["no", "any", "all"]) -> list[Request]:
        """Returns the requests for the next turns that are ready; see `FollowUps.take`."""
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
                    self.conversations.pop(key).record.end(partial(self.on_response, *key))
                else:
                    self.turns[self.num_requests] = key
                    self.num_requests += 1
                    new.append(request._replace(priority=self.priorities[key]))
            if new:
                break
        return new

    def responses(self) -> list[Response]:
        """Returns each episode's tokens after its prompt. Call it after all have ended."""
        return [record.merged.response for record in self.records.values()]

    def record(self, rollouts: Rollouts, keys: Sequence[tuple[int, int]] | None = None) -> None:
        """Copies the episodes' data into `rollouts`, and releases their environment objects.

        `keys` selects the episodes; None means all of them.
        """
        keys = [*self.records] if keys is None else keys
        records = [self.records[key] for key in keys]
        write_records(rollouts, records)
        for key, record in zip(keys, records, strict=True):
            self._release(record, record.episode.failed is not None)
            del self.records[key]
