"""The decoder of wide models on a CPU."""

from functools import partial

import pytest

from rlzoo.engines.base import SamplingParams
from rlzoo.engines.transformers import decoding
from rlzoo.engines.transformers.decoding import CachedDecoder, CpuDecoder
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models import cpu
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo.models.policy import load_policy
from tests.engines.sample_requests import CPU, PROMPTS, requests
from tests.models.call_counts import count_calls
from tests.models.families import saved

pytestmark = pytest.mark.slow

PARAMS = SamplingParams(temperature=1.0, max_response_tokens=40)  # the cache has to grow


@pytest.fixture(autouse=True)
def all_are_wide(monkeypatch):
    monkeypatch.setattr(cpu, "MIN_WIDTH", 1)
    monkeypatch.setattr(decoding, "LARGE_LAYER", 0)
    monkeypatch.setattr(decoding, "has_avx2", lambda: True)


@pytest.mark.parametrize("precision, tolerance", [("32-true", 1e-5), ("bf16-mixed", 0.03)])
@pytest.mark.parametrize("family, changes", [("llama", {}), ("mistral", {"sliding_window": 6})])
def test_logprobs_are_those_of_full_passes(
    family, changes, precision, tolerance, tmp_path, monkeypatch
):
    policy = partial(load_policy, str(saved(tmp_path, family, initializer_range=0.2, **changes)))
    engine = TransformersEngine(policy, [0], 1, max_rows=4, device="cpu", precision=precision)
    assert engine.decoder is CpuDecoder
    engine.load_weights(policy().named_parameters(), version=0)
    calls = count_calls(monkeypatch, decoding, "summed_attention")
    groups = engine.generate(requests(2, 1, 2, 1), PARAMS, expected_version=0)
    assert calls
    model = policy()
    for prompt, group in zip(PROMPTS, groups, strict=True):
        ids = [[*prompt, *response.token_ids.tolist()] for response in group]
        for response, expected in zip(group, sequence_logprobs(model, ids, CPU), strict=True):
            assert (response.logprobs - expected[len(prompt) - 1 :]).abs().mean() < tolerance


def test_failing_kernel_leaves_the_usual_decoder(tmp_path, monkeypatch):
    monkeypatch.setattr(decoding, "summed_attention", None)
    policy = partial(load_policy, str(saved(tmp_path, "llama")))
    assert TransformersEngine(policy, [0], 1, device="cpu").decoder is CachedDecoder
