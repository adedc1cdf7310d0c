"""What stop strings mean, checked on any engine."""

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
