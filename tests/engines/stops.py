"""What stop strings mean, checked on any engine."""

import random
import time

from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.stop_strings import StopStrings
from rlzoo.models.tokenizer import load_tokenizer


def tokens_until_stop(tokenizer, token_ids, strings):
    """The reference: decodes every beginning of the response. None without a stop string."""
    for length in range(1, len(token_ids) + 1):
        if any(string in tokenizer.decode(token_ids[:length]) for string in strings):
            return length
    return None


def check_stop_strings(engine, version):
    """Responses with stop strings are the beginnings of those without, also at the token limit."""
    tokenizer = load_tokenizer("tiny")
    requests = [Request((5, 6, 7 + i), (3 * i, 3 * i + 1)) for i in range(12)]
    params = SamplingParams(1.0, 12)
    whole = [r for group in engine.generate(requests, params, version) for r in group]
    longest = [r.token_ids.tolist() for r in whole if len(r.token_ids) == 12]
    early = [tokenizer.decode(token_ids[2:5]) for token_ids in longest]
    last = [tokenizer.decode(token_ids[-4:]) for token_ids in reversed(longest)]
    strings = [next(filter(str.isascii, texts)) for texts in (early, last)]  # whole characters

    params = params._replace(stop=StopStrings(strings, tokenizer))
    stopped = [r for group in engine.generate(requests, params, version) for r in group]
    ends = [tokens_until_stop(tokenizer, r.token_ids.tolist(), strings) for r in whole]
    assert {None, 12} < set(ends)
    for response, before, end in zip(stopped, whole, ends, strict=True):
        assert response.token_ids.tolist() == before.token_ids[:end].tolist()
        assert response.logprobs.shape == response.token_ids.shape
        assert (response.logprobs - before.logprobs[:end]).abs().max() < 1e-4
        assert response.truncated == (before.truncated and end is None)


class Latecomers:
    """The `follow_ups` of an engine: batches of requests. One comes after each response, and
    after a pause if the engine has nothing to generate."""

    def __init__(self, batches):
        self.batches = list(batches)
        self.num_running = 0
        self.due = time.monotonic() + 0.05
        self.responses = {}

    @property
    def is_open(self):
        return bool(self.batches or self.num_running)

    def add(self, request, index, response):
        assert self.responses.setdefault((request, index), response) is response
        self.num_running -= 1
        self.due = time.monotonic() + (0 if self.num_running else 0.05)

    def take(self, wait_for):
        pause = self.due - time.monotonic()
        if not self.batches or (pause > 0 and (wait_for == "no" or self.num_running)):
            return []
        time.sleep(max(0, pause))
        self.due = float("inf")
        batch = self.batches.pop(0)
        self.num_running += sum(len(request.seeds) for request in batch)
        return batch


def check_requests_that_join(engine, version):
    """An engine that starts without requests applies the prompt, seeds, limit and stop strings of
    each one that joins, and the stop strings of all."""
    tokenizer = load_tokenizer("tiny")
    rng = random.Random(0)
    prompts = [tuple(rng.choices(range(5, 30), k=rng.randint(1, 9))) for _ in range(16)]
    requests = [Request(ids, (2 * i, 2 * i + 1)[: 1 + i % 2]) for i, ids in enumerate(prompts)]
    params = SamplingParams(1.0, 12)
    whole = engine.generate(requests, params, version)

    def text_of(response):
        token_ids = response.token_ids.tolist()
        texts = [tokenizer.decode(token_ids[i : i + 2]) for i in range(1, len(token_ids) - 2)]
        texts = [text for text in texts if text and text.isascii()]  # whole characters
        return rng.sample(texts, min(1, len(texts)))

    own = [text_of(group[0]) if i % 3 else [] for i, group in enumerate(whole)]
    requests = [
        request._replace(
            max_tokens=rng.choice([None, None, 1, 5, 9]),
            stop=StopStrings(strings, tokenizer) if strings else None,
        )
        for request, strings in zip(requests, own, strict=True)
    ]
    for shared in ([], [text for group in whole[::3] for text in text_of(group[0])]):
        late = Latecomers(requests[i:j] for i, j in ((0, 1), (1, 7), (7, 8), (8, 13), (13, 16)))
        stop = StopStrings(shared, tokenizer) if shared else None
        assert engine.generate([], params._replace(stop=stop), version, late.add, late) == []
        assert len(late.responses) == sum(map(len, whole))
        reasons = set()
        for (i, k), response in late.responses.items():
            before = whole[i][k]
            token_ids = before.token_ids[: requests[i].max_tokens].tolist()
            end = tokens_until_stop(tokenizer, token_ids, own[i] + shared)
            is_cut = before.truncated or len(token_ids) < len(before.token_ids)
            assert response.token_ids.tolist() == token_ids[:end]
            assert response.logprobs.shape == response.token_ids.shape
            assert response.truncated == (is_cut and end is None)
            by_shared = end == tokens_until_stop(tokenizer, token_ids, shared)
            reasons.add("none" if end is None else "shared" if by_shared else "own")
        assert reasons == {"none", "own", "shared" if shared else "own"}
