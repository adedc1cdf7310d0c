"""The same tokens in responses of several turns and of one turn, with engine=transformers.

    rlzoo bench turns [--shape 25m] [--responses 64] [--turns 8] [--longest 512] [--repeats 3]

Both sides generate responses of the same lengths from a random policy. On one side each response
has several turns of random lengths, with a short reply of a tool between two of them; on the other
side these replies are part of the prompt. Lengths are log-normal, as in `rlzoo bench sampling`. The
last line is JSON with
    time_ratio: of several turns over one, median of pairs; time_ratio_low, time_ratio_high: the
        least and the largest pair.
"""

import argparse
import json
from collections.abc import Sequence

import numpy as np

from rlzoo.engines.base import Request, Response, SamplingParams
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models.malloc import keep_freed_memory
from rlzoo_bench.generation.sampling import EACH, PAD, lengths_of, prompts_of
from rlzoo_bench.helpers._interleaved import figures, interleaved, ratio
from rlzoo_bench.helpers._random_policies import SHAPES, make_policy

REPLY = (20, 21, 22, 23, 24, 25, 26, 27)  # tokens of a tool


class Conversations:
    """Requests for the next turn of each response, without tools that take time.

    Args:
        lengths: [N][turns] tokens of each turn.
    """

    def __init__(self, requests: Sequence[Request], lengths: Sequence[Sequence[int]]) -> None:
        self.requests, self.lengths = list(requests), lengths
        self.ready: list[Request] = []
        self.responses = {i: (i, 0) for i in range(len(requests))}  # request -> response, turn

    @property
    def is_open(self) -> bool:
        return bool(self.responses)

    def add(self, request: int, index: int, response: Response) -> None:
        number, turn = self.responses.pop(request)
        if turn + 1 == len(self.lengths[number]):
            return
        tokens = (*self.requests[request].token_ids, *response.token_ids.tolist(), *REPLY)
        limit = self.lengths[number][turn + 1]
        self.responses[len(self.requests)] = number, turn + 1
        follow_up = Request(tokens, (number,), max_tokens=limit, continues=(request, index))
        self.requests.append(follow_up)
        self.ready.append(self.requests[-1])

    def take(self, wait_for: str) -> list[Request]:
        ready, self.ready = self.ready, []
        return ready


def split_lengths(lengths: np.ndarray, turns: int) -> list[list[int]]:
    """Splits each response into turns of random lengths; a short one has fewer."""
    generator, parts = np.random.Generator(np.random.Philox(key=4)), []
    for length in lengths.tolist():
        count = min(turns, length)
        cuts = np.sort(generator.choice(np.arange(1, length), count - 1, replace=False))
        parts.append(np.diff([0, *cuts, length]).tolist())
    return parts


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(
        prog="rlzoo bench turns",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--shape", choices=SHAPES, default="25m")
    parser.add_argument("--responses", type=int, default=64, help="a multiple of eight")
    parser.add_argument("--turns", type=int, default=8)
    parser.add_argument("--longest", type=int, default=512, help="generated tokens of a response")
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args(argv)
    keep_freed_memory()  # as a run on a CPU does
    lengths = lengths_of(args.responses, args.longest)
    prompts = prompts_of(args.responses // EACH, make_policy(args.shape).config.vocab_size)
    engine = TransformersEngine(lambda: make_policy(args.shape), [PAD + 10**6], PAD, args.responses)
    engine.load_weights(make_policy(args.shape).named_parameters(), 0)

    turns = split_lengths(lengths, args.turns)

    def generate(parts: Sequence[Sequence[int]]) -> None:
        requests = [
            Request(
                prompts[i // EACH] + REPLY * (len(turns[i]) - len(part)), (i,), max_tokens=part[0]
            )
            for i, part in enumerate(parts)
        ]
        conversations, limit = Conversations(requests, parts), max(map(max, parts))
        params = SamplingParams(1.0, limit)
        engine.generate(requests, params, 0, conversations.add, conversations)
        assert not conversations.is_open

    sides = {
        "several": lambda: generate(turns),
        "one": lambda: generate([[n] for n in lengths.tolist()]),
    }
    seconds = interleaved(sides, args.repeats)
    result = figures("time_ratio", ratio(seconds["several"], seconds["one"]))
    print(json.dumps(result | {"tokens": int(lengths.sum())} | vars(args)))
