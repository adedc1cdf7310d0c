"""Scores responses while others are still being generated."""

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Any, Self

import torch
from torch import Tensor

from rlzoo.rewards.agent_outcomes import AgentOutcome
from rlzoo.rewards.base import Scores
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.concurrency import as_same_work
from rlzoo.rewards.inputs import is_stopped_in_thought, prompt_of_answer, without_stop
from rlzoo.rewards.main_thread import CHECK_SECONDS, run_handed_calls
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt
from rlzoo.utils.thread_device import on_same_gpu

# A finished response waits up to this long so that it can be scored in a batch with others.
# Batching helps because each reward call has a fixed cost, and the scoring thread takes time from
# the inference engine. There is no wait once generation is complete.
_GATHER_SECONDS = 0.25

# A pair: the messages that follow an episode's prompt, and the episode's environment object.
Conversation = tuple[list[dict[str, Any]], Any]
Finished = tuple[int, Tensor, bool, Conversation | None]


@dataclass(eq=False)
class StreamingScorer:
    """Decodes and scores responses in a thread as they finish.

    The thread calls the reward parts that score each response independently
    (`WeightedReward.streamed`), with all responses that finished since the last call. How responses
    are split into calls depends on timing; their scores do not. Parts that wait for the end of
    generation are called once, in `scores`. Parts that need whole groups are left to
    `rlzoo.rollouts.groups.score_groups`.

    Use it as a context manager: leaving it ends the thread.
    """

    reward: WeightedReward
    decode: Callable[[Tensor], str]  # turns token ids into text
    # The prompt of each of the N responses that will be scored.
    prompts: Sequence[Prompt]
    # A hook that the thread calls once, before it scores any response.
    before_scoring: Callable[[], None] = lambda: None
    # The number of optimizer steps that the generating policy has taken.
    step: int = 0
    stop_strings: Sequence[str] = ()
    is_training: bool = False  # False in a validation or an evaluation
    # Whether an error of the reward stops generation. Otherwise only `scores` raises it.
    stops_generation: bool = True

    def __post_init__(self) -> None:
        self.table = ScoreTable(self.prompts, self.step, self.is_training)
        self.num_received = 0
        self.num_scored = 0
        # Holds the arguments of `add` for each finished response. None marks the end.
        self._finished: SimpleQueue[Finished | None] = SimpleQueue()
        self._is_cancelled = False
        self._error: BaseException | None = None
        run = on_same_gpu(as_same_work(self._run))
        self._thread = threading.Thread(target=run, name="rlzoo-reward", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._is_cancelled = True
        self._join()

    def add(
        self,
        index: int,
        token_ids: Tensor,
        truncated: bool,
        conversation: Conversation | None = None,
    ) -> None:
        """Adds a finished response.

        Args:
            conversation: for a policy with tools, the messages after the prompt and the instance of
                the environment. The last message becomes the response's text.

        Raises:
            Exception: the reward has raised this in the thread, and `stops_generation` is set.
        """
        run_handed_calls()
        if self._error is not None and self.stops_generation:
            raise self._error
        self.num_received += 1
        self._finished.put((index, token_ids, truncated, conversation))

    def scores(
        self, advance: Callable[[int], None] = lambda n: None, added: Sequence[int] | None = None
    ) -> Scores:
        """Waits for the thread, and returns the scores of all N responses in prompt order.

        If any reward part needs whole groups, all rewards and verdicts are 0 here. They are filled
        in when the groups are scored.

        Args:
            advance: called with the number of newly scored responses.
            added: the indices of the responses to score, if the others have not finished
                generating.

        Raises:
            Exception: raised by the reward.
            RuntimeError: responses are missing.
        """
        report = increments(advance)
        self._join(report)
        if self._error is not None:
            raise self._error
        if added is not None:
            self.table.keep(added)
        count = len(self.table.prompts)
        if self.num_received != count:
            raise RuntimeError(
                f"The engine reported {self.num_received} of {count} responses: its generate() must"
                " call on_response once for each (rlzoo.engines.base.Engine)."
            )
        self.reward.score(self.table, range(count), self.reward.deferred, report)
        if self.reward.grouped:
            zeros = torch.zeros(count, dtype=torch.float32)
            return Scores(zeros, torch.zeros(count, dtype=torch.int8))
        return self.reward.total(self.table)

    def _join(self, report: Callable[[int], None] = lambda done: None) -> None:
        """Waits until the thread has ended, and reports the number of scored responses."""
        self._finished.put(None)
        while self._thread.is_alive():
            run_handed_calls()
            self._thread.join(CHECK_SECONDS)
            report(self.num_scored)

    def _run(self) -> None:
        try:
            self.before_scoring()
            while (batch := self._next_batch()) and not self._is_cancelled:
                for index, token_ids, truncated, conversation in batch:
                    self._write_texts(index, self.decode(token_ids), conversation)
                    self.table.truncated[index] = truncated
                    self.table.token_ids[index] = token_ids
                scored = self.num_scored

                def report(done: int, scored: int = scored) -> None:
                    self.num_scored = scored + done

                indices = [index for index, *_ in batch]
                self.reward.score(self.table, indices, self.reward.streamed, report)
        except BaseException as error:
            # `add` or `scores` re-raises this error in the generation thread.
            self._error = error

    def _write_texts(self, index: int, text: str, conversation: Conversation | None) -> None:
        """Stores a response's text and messages in `self.table` for the reward functions."""
        table = self.table
        turns = conversation[0] if conversation else None
        prompt = prompt_of_answer(table.prompts[index], turns)
        last = (turns[-1]["content"] or "") if turns else text
        table.stopped_in_thought[index] = is_stopped_in_thought(prompt, last, self.stop_strings)
        if conversation is None:
            table.texts[index] = without_stop(text, self.stop_strings)
            return
        generated, environment = conversation
        messages = [dict(message) for message in generated]
        for message in messages:
            if message["role"] == "assistant":
                message["content"] = without_stop(message["content"] or "", self.stop_strings)
        answer = messages[-1]["content"]
        table.texts[index] = answer
        table.messages[index] = messages
        table.environments[index] = environment
        # An episode run by the user's agent program gets no transcript, because its tokens do not
        # form one conversation.
        if not isinstance(environment, AgentOutcome):
            table.transcripts[index] = text.removesuffix(generated[-1]["content"][len(answer) :])

    def _next_batch(self) -> list[Finished]:
        """Waits for the next finished response, and batches it with those that follow soon.

        The list is empty once all responses have been returned.
        """
        batch = []
        response = self._finished.get()
        deadline = time.monotonic() + _GATHER_SECONDS
        while response is not None:
            batch.append(response)
            try:
                response = self._finished.get(timeout=max(0.0, deadline - time.monotonic()))
            except Empty:
                return batch
        # Put the end marker back, so that the next call sees it too.
        self._finished.put(None)
        return batch


def increments(advance: Callable[[int], None]) -> Callable[[int], None]:
    """Wraps `advance`, which takes increments, in a callback that takes running totals."""
    last = 0

    def report(done: int) -> None:
        nonlocal last
        if done > last:
            advance(done - last)
            last = done

    return report
