"""Layers that read the keys and values of earlier layers decode with a cache."""

import copy
from functools import partial

import pytest
import torch

from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.transformers.decoding import CachedDecoder
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo_bench.families._tiny_models import tiny_model
from tests.engines.conversations import Conversations
from tests.engines.sample_requests import CPU, PROMPTS
from tests.strategies.steps import FAMILIES

pytestmark = pytest.mark.slow


@pytest.mark.sweep("gemma4_text")
@pytest.mark.parametrize("family", ["gemma4_text", "gemma3n_text"])
def test_shared_keys_are_cached_with_trainers_logprobs(family):
    policy = tiny_model(family, **FAMILIES[family]).requires_grad_(False)
    engine = TransformersEngine(partial(copy.deepcopy, policy), [0], 1, 3, "cpu")
    engine.version = 0
    assert engine.decoder is CachedDecoder
    first = [Request(PROMPTS[i], (i,), max_tokens=2 + 2 * i) for i in range(4)]
    conversations = Conversations(first, turns=2)
    engine.generate(
        first, SamplingParams(max_response_tokens=20), 0, conversations.add, conversations
    )
    for i, request in enumerate(conversations.requests):
        prompt, response = request.token_ids, conversations.responses[i]
        (expected,) = sequence_logprobs(policy, [[*prompt, *response.token_ids.tolist()]], CPU)
        torch.testing.assert_close(
            response.logprobs, expected[len(prompt) - 1 :], rtol=0, atol=1e-4
        )
