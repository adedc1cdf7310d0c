"""engine=transformers repeats its unfinished responses in fewer rows when memory runs out."""

import random
import weakref
from collections import Counter
from functools import partial

import pytest
import torch

from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.transformers import engine as transformers
from rlzoo.engines.transformers.decoding import CachedDecoder
from rlzoo.engines.transformers.engine import Rows, TransformersEngine
from rlzoo.engines.transformers.kv_cache import KVLayer
from rlzoo.errors import UserError
from rlzoo.models import loading
from tests.conftest import make_tiny_model
from tests.engines.conversations import Conversations
from tests.engines.sample_requests import PROMPTS, requests

pytestmark = pytest.mark.slow

PARAMS = SamplingParams(0.9, 12)
PLACES = {
    "prefill": (CachedDecoder, "prefill"),
    "step": (CachedDecoder, "step"),
    "read": (CachedDecoder, "read"),
    "cache": (KVLayer, "new_buffer"),
    "sampling": (transformers, "sample_tokens"),
    "copy": (Rows, "_responses"),
}


def make_engine(max_rows: int) -> TransformersEngine:
    engine = TransformersEngine(lambda: make_tiny_model(seed=3).double(), [0], 1, max_rows, "cpu")
    engine.version = 0
    return engine


def plant(monkeypatch, place: str, fails) -> list[tuple]:
    """Raises the error after each call for whose number `fails` holds; returns all arguments."""
    owner, name = PLACES[place]
    function = getattr(owner, name)
    calls = []

    def failing(*arguments):
        result = function(*arguments)
        calls.append(arguments[1:])
        if fails(len(calls)):
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return result

    monkeypatch.setattr(owner, name, failing)
    return calls


class SeededConversations(Conversations):
    """The seed of a turn does not depend on the order in which answers finish."""

    def take(self, wait_for: str) -> list[Request]:
        self.new = [x._replace(seeds=self.requests[x.continues[0]].seeds) for x in self.new]
        return super().take(wait_for)


def generate(engine: TransformersEngine, has_turns: bool) -> dict[tuple, list[int]]:
    """The tokens of each response by its prompt and seed; each must be reported once."""
    wanted = requests(5, 2, 4, 3)
    conversations = None
    if has_turns:
        wanted = [Request(PROMPTS[i % 4], (i,)) for i in range(10)]
        conversations = SeededConversations(wanted, turns=3)
        wanted = conversations.requests  # which grows
    counts = Counter()
    tokens = {}

    def add(i, k, response):
        counts[i, k] += 1
        tokens[wanted[i].token_ids, wanted[i].seeds[k]] = response.token_ids.tolist()
        if conversations is not None:
            conversations.add(i, k, response)

    engine.generate([*wanted], PARAMS, 0, add, conversations)
    assert counts == {(i, k): 1 for i, x in enumerate(wanted) for k in range(len(x.seeds))}
    return tokens


@pytest.mark.sweep("step-False")
@pytest.mark.parametrize(
    "place, has_turns",
    [*((x, False) for x in PLACES if x != "read"), *((x, True) for x in PLACES)],
)
def test_responses_are_those_of_fewer_rows(place, has_turns, monkeypatch, caplog):
    expected = generate(make_engine(4), has_turns)
    engine = make_engine(8)
    with monkeypatch.context() as patch:
        calls = plant(patch, place, lambda _: False)
        generate(engine, has_turns)
    for number in {1, len(calls), *random.Random(place).choices(range(1, len(calls) + 1), k=2)}:
        engine.max_rows = 8
        caplog.clear()
        with monkeypatch.context() as patch:
            plant(patch, place, number.__eq__)
            assert generate(engine, has_turns) == expected, number
        assert engine.max_rows == 4
        (line,) = caplog.messages
        assert "engine.max_rows=4" in line


def test_rows_fall_from_those_in_use_down_to_an_error(monkeypatch, caplog):
    engine = make_engine(512)
    plant(monkeypatch, "step", lambda _: True)
    with pytest.raises(UserError, match="single response.*max_response_tokens.*offload_trainer"):
        engine.generate(requests(5, 2, 4, 3), PARAMS, 0)
    assert [record.args[1] for record in caplog.records] == [7, 3, 1]


def test_assigned_rows_also_shorten_prefill_passes(monkeypatch):
    engine = make_engine(64)
    monkeypatch.setattr(loading, "PREFILL_TOKENS", 24)
    calls = plant(monkeypatch, "prefill", lambda _: False)
    for max_rows, sizes in ((64, [4]), (32, [2, 2])):
        calls.clear()
        engine.max_rows = max_rows
        engine.generate(requests(1, 1, 1, 1), PARAMS, 0)
        assert [len(prompts) for (prompts,) in calls] == sizes


def test_caches_are_freed_before_the_next_attempt(monkeypatch):
    engine = make_engine(8)
    decoders = weakref.WeakSet()
    new_decoder = engine._new_decoder
    alive = []

    def recorded():
        if engine.max_rows < 8:
            alive.append(len(decoders))
        decoder = new_decoder()
        decoders.add(decoder)
        return decoder

    monkeypatch.setattr(engine, "_new_decoder", recorded)
    plant(monkeypatch, "step", (3).__eq__)
    engine.generate(requests(5, 4), PARAMS, 0)
    assert alive[0] == 0


@pytest.mark.parametrize("method", ["add", "take"])
def test_error_of_the_callers_code_is_not_caught(method):
    def fail(*_):
        raise torch.OutOfMemoryError("of a reward model")

    engine = make_engine(8)
    wanted = [Request(prompt, (1,)) for prompt in PROMPTS]
    conversations = Conversations(wanted)
    setattr(conversations, method, fail)
    generate = partial(engine.generate, wanted, PARAMS, 0, conversations.add, conversations)
    with pytest.raises(torch.OutOfMemoryError, match="reward model"):
        generate()
    assert engine.max_rows == 8
