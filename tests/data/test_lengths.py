"""What the engine is told of lengths: by prompt, restored by a resume, the longest first."""

from types import SimpleNamespace

import torch

from rlzoo import as_reward
from rlzoo.engines.base import Request, Response, Responses, SamplingParams, longest_first
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.stream import RolloutStream
from rlzoo.types import Prompt

PROMPTS = [Prompt(f"p{i}", "?", "1", token_ids=(3, 4 + i)) for i in range(3)]


class Lengthening:
    """Response k of the prompt whose last token is t has t + 10 k tokens."""

    dtype, expected = "float32", ()

    def generate(self, requests: list[Request], params, version, on_response=None):
        self.expected = [request.expected for request in requests]
        responses = Responses(requests, on_response)
        for i, request in enumerate(requests):
            for k in range(len(request.seeds)):
                length = request.token_ids[-1] + 10 * k
                ids = torch.full((length,), 5)
                responses.add(i, k, Response(ids, torch.zeros(length), False, 0))
        return responses.groups()


def make_stream() -> tuple[RolloutStream, RolloutGenerator]:
    ledger, bars = Ledger(), ProgressBars(enabled=False)
    reward = lambda prompts, texts, truncated: [0.0] * len(texts)  # noqa: E731
    params = SamplingParams(1.0, 96)
    generator = RolloutGenerator(
        Lengthening(), as_reward(reward), load_tokenizer("tiny"), params, ledger, bars, 0
    )
    data = SimpleNamespace(differs_from_checkpoint=False)
    return RolloutStream(data, generator, learner=None, log=None), generator


def test_expected_length_is_the_mean_of_the_prompt_or_run():
    _, generator = make_stream()
    generator.generate(PROMPTS[:2], [2, 1], "pilot", 0)
    assert generator.engine.expected == [96.0, 96.0]  # nothing is known: the limit
    generator.generate(PROMPTS, [1, 1, 2], "train", 0)
    assert generator.engine.expected == [(4 + 14) / 2, 5.0, (4 + 14 + 5) / 3]
    generator.generate(PROMPTS, [1, 1, 1], "val", 1)
    assert generator.engine.expected == [(4 + 14 + 4) / 3, 5.0, (6 + 16) / 2]


def test_a_resumed_run_expects_what_it_would_have():
    stream, generator = make_stream()
    generator.generate(PROMPTS, [2, 1, 3], "train", 0)
    resumed, again = make_stream()
    resumed.load_state_dict(stream.state_dict())
    for each in (generator, again):
        each.generate(PROMPTS, [1, 1, 1], "train", 1)
    assert again.engine.expected == generator.engine.expected
    assert len(set(again.engine.expected)) == 3


def test_the_longest_are_drawn_first_and_equals_in_their_order():
    requests = [Request((3,), (1, 2), 5.0), Request((4,), (3,), 9.0), Request((5,), (4,), 5.0)]
    assert longest_first(requests) == [(1, 0), (0, 0), (0, 1), (2, 0)]
