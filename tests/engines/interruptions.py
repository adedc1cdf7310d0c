"""What an interruption means, checked on any engine with room for MAX_ROWS responses."""

import functools
import itertools
import random
from collections.abc import Callable, Sequence

import torch

from rlzoo.engines.base import (
    Prefix,
    Request,
    Response,
    SamplingParams,
    cut_at_stop,
    join_responses,
)
from rlzoo.engines.stop_strings import StopStrings
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from tests.engines.vllm.vllm_policies import CUDA, GAP

PARAMS = SamplingParams(0.9, 60)
EOS = 0
MAX_ROWS = 6
VERSIONS = itertools.count()
tiny_policy = functools.partial(load_policy, "tiny")


class Calls:
    """The `follow_ups` of one call of `generate`: requests with one seed each.

    Args:
        interrupts: whether to interrupt the engine now.
    """

    def __init__(self, requests: Sequence[Request], interrupts: Callable[[Calls], bool]) -> None:
        self.waiting = list(requests)
        self.size = len(requests)
        self.interrupts = interrupts
        self.num_looks = 0
        self.responses: dict[int, Response] = {}

    @property
    def is_interrupted(self) -> bool:
        self.num_looks += 1
        return self.interrupts(self)

    @property
    def is_open(self) -> bool:
        return len(self.responses) < self.size and not self.interrupts(self)

    def add(self, request: int, index: int, response: Response) -> None:
        assert self.responses.setdefault(request, response) is response and index == 0

    def take(self, wait_for: str) -> list[Request]:
        new = self.waiting
        self.waiting = []
        return new


def after_responses(count: int) -> Callable[[Calls], bool]:
    return lambda calls: len(calls.responses) >= count


def after_looks(count: int) -> Callable[[Calls], bool]:
    return lambda calls: calls.num_looks > count


def never(calls: Calls) -> bool:
    return False


def run_calls(engine, requests, interrupts, params=PARAMS) -> dict[int, Response]:
    calls = Calls(requests, interrupts)
    assert engine.generate([], params, engine.version, calls.add, calls) == []
    return calls.responses


def make_policies():
    """Two policies with different weights, whose responses are long."""
    torch.manual_seed(0)
    first, second = tiny_policy().eval(), tiny_policy().eval()
    for weight in [*first.parameters(), *second.parameters()]:
        weight.data = torch.randn_like(weight) * 0.2 + (weight.dim() == 1)
    return first, second


def load(engine, policy) -> None:
    engine.load_weights(policy.named_parameters(), next(VERSIONS))


def make_requests(rng: random.Random) -> list[Request]:
    """Prompts that fill a block of vLLM's cache. The first responses are short."""
    limits = [rng.randint(1, 12), rng.randint(1, 12), *[PARAMS.max_response_tokens] * 8]
    return [
        Request(
            tuple(rng.choices(range(5, 30), k=rng.randint(33, 60))),
            (rng.getrandbits(62),),
            max_tokens=limit,
            priority=2**20 * 5000 + position,
        )
        for position, limit in enumerate(limits)
    ]


def is_cut(request: Request, response: Response) -> bool:
    return response.truncated and len(response.token_ids) < request.max_tokens


def continuation(request: Request, parts: Sequence[Response]) -> Request:
    tokens = [token for part in parts for token in part.token_ids.tolist()]
    return request._replace(
        token_ids=(*request.token_ids, *tokens),
        seeds=(request.seeds[0] + len(tokens),),
        max_tokens=request.max_tokens - len(tokens),
        prefix=Prefix(request.seeds[0], len(tokens)),
    )


@torch.no_grad()
def logprob_gap(policy, request: Request, response: Response) -> float:
    ids = torch.tensor([[*request.token_ids, *response.token_ids.tolist()]])
    logits = policy(ids).logits[0, len(request.token_ids) - 1 : -1] / PARAMS.temperature
    expected = logits.log_softmax(-1).gather(1, response.token_ids[:, None])[:, 0]
    assert response.logprobs.shape == expected.shape and len(expected)
    return float((response.logprobs - expected).abs().max())


def generate_in_parts(engine, requests, rng, params=PARAMS, policies=()) -> list[Response]:
    """Interrupts the engine at three generated points, and continues what it has cut or dropped.

    Args:
        policies: the engine gets them alternately, and each part is compared with its policy.
    """
    parts: list[list[Response]] = [[] for _ in requests]
    unfinished = list(range(len(requests)))
    points = [after_responses(rng.randint(1, 2)), after_looks(rng.randint(0, 3))]
    points += [after_looks(rng.randint(4, 25)), never]
    num_cut = 0
    for number, interrupts in enumerate(points):
        if policies:
            load(engine, policies[number % 2])
        sent = [continuation(requests[i], parts[i]) for i in unfinished]
        indices = list(unfinished)
        for j, response in run_calls(engine, sent, interrupts, params).items():
            parts[indices[j]].append(response)
            if policies:
                gap = logprob_gap(policies[number % 2], sent[j], response)
                assert gap < (GAP if CUDA else 1e-3)
            if is_cut(sent[j], response):
                assert EOS not in response.token_ids
                num_cut += 1
            else:
                unfinished.remove(indices[j])
    assert num_cut and not unfinished
    return [join_responses(response) for response in parts]


def check_each_part_has_the_logprobs_of_its_weights(engine, policies):
    rng = random.Random(0)
    requests = make_requests(rng)
    responses = generate_in_parts(engine, requests, rng, policies=policies)
    for request, response in zip(requests, responses, strict=True):
        assert response.truncated == (response.token_ids[-1] != EOS)
        assert not response.truncated or len(response.token_ids) == request.max_tokens


def check_cut_responses_begin_as_uncut_ones_with_stop_strings(engine, policies):
    load(engine, policies[0])
    requests = make_requests(random.Random(2))
    whole = [group[0] for group in engine.generate(requests, PARAMS, engine.version)]
    tokenizer = load_tokenizer("tiny")
    texts = [tokenizer.decode(r.token_ids[i : i + 2]) for r in whole[2:6] for i in range(14, 20)]
    stop = StopStrings([next(filter(str.isascii, texts))], tokenizer)
    whole = [cut_at_stop(response, stop) for response in whole]
    calls = Calls(requests, lambda c: any(stop.end(r.token_ids.tolist()) for r in reported()))
    reported = calls.responses.values
    engine.generate([], PARAMS._replace(stop=stop), engine.version, calls.add, calls)
    for i, response in calls.responses.items():
        assert torch.equal(response.token_ids, whole[i].token_ids[: len(response.token_ids)])
        is_shorter = len(response.token_ids) < len(whole[i].token_ids)
        assert response.truncated == (is_shorter or whole[i].truncated)
    assert any(is_cut(requests[i], response) for i, response in calls.responses.items())


def check_interrupted_engine_leaves_nothing_running(engine, policies):
    load(engine, policies[0])
    requests = make_requests(random.Random(3))
    (before,) = engine.generate(requests[-1:], PARAMS, engine.version)
    calls = Calls([], after_responses(1))
    calls.size = len(requests)
    groups = engine.generate(requests, PARAMS, engine.version, calls.add, calls)
    assert len(calls.responses) < len(requests)  # the last ones had no token
    assert [len(group) for group in groups] == [i in calls.responses for i in range(len(requests))]
    if isinstance(engine, VLLMEngine):
        assert engine._llm.reset_prefix_cache()  # which fails while a request has a block
    (scores,) = engine.score([requests[0].token_ids])
    assert len(scores) == len(requests[0].token_ids) - 1
    (after,) = engine.generate(requests[-1:], PARAMS, engine.version)
    assert torch.equal(after[0].token_ids, before[0].token_ids)
