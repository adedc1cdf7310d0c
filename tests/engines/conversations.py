"""Conversations of several turns, without a tokenizer or tools."""

from collections.abc import Sequence

from rlzoo.engines.base import Engine, Request, Response, SamplingParams

REPLY = (7, 8)  # tokens between an answer and the next one, at least once


class Conversations:
    """Continues each response, with replies of different lengths; the `follow_ups` of an engine.

    Args:
        requests: each with one seed.
    """

    def __init__(self, requests: Sequence[Request], turns: int = 2) -> None:
        self.requests, self.num_open = list(requests), len(requests)
        self.turns, self.num_turns = [1] * len(requests), turns
        self.new: list[Request] = []
        self.responses: dict[int, Response] = {}

    @property
    def is_open(self) -> bool:
        return self.num_open > 0

    def add(self, index: int, _: int, response: Response) -> None:
        before, answer = self.requests[index].token_ids, response.token_ids.tolist()
        self.responses[index] = response
        if self.turns[index] == self.num_turns:
            assert len(answer) <= 6
            self.num_open -= 1
        else:
            self.turns.append(self.turns[index] + 1)
            tokens = (*before, *answer, *(REPLY * (1 + len(before) % 4)))
            self.new.append(Request(tokens, (len(self.turns),), max_tokens=6, continues=(index, 0)))

    def take(self, wait_for: str) -> list[Request]:
        new, self.new = self.new, []
        self.requests += new
        return new


def converse(engine: Engine, requests: Sequence[Request], version: int) -> dict[tuple, list[int]]:
    """The greedy answers of both turns, by the tokens before them."""
    follow_ups = Conversations(requests)
    engine.generate(requests, SamplingParams(0.0, 16), version, follow_ups.add, follow_ups)
    assert not follow_ups.is_open and len(follow_ups.responses) == 2 * len(requests)
    return {
        follow_ups.requests[index].token_ids: response.token_ids.tolist()
        for index, response in follow_ups.responses.items()
    }
