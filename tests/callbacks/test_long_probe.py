"""A weight sync notices an engine that is wrong only at late positions."""

from types import SimpleNamespace

import pytest
import torch

from rlzoo.models.logprobs import sequence_logprobs
from rlzoo.models.policy import load_policy
from rlzoo.rollouts.weight_sync import WeightSync
from tests.models.families import saved

pytestmark = pytest.mark.slow


class OpaqueEngine:
    """Scores with a model whose weights cannot be read back, as vLLM does."""

    dtype = "bfloat16"

    def __init__(self, model):
        self.model = model
        self.longest = 0

    def checksum(self):
        return None

    def score(self, sequences):
        self.longest = max(self.longest, *map(len, sequences))
        return sequence_logprobs(self.model, sequences, torch.device("cpu"))


def round_angles(model):
    """Computes position times frequency in bfloat16, as `einsum` does under CUDA's autocast."""
    rotary = model.model.rotary_emb

    def forward(hidden, position_ids):
        angles = position_ids[..., None].bfloat16() * rotary.inv_freq.bfloat16()
        angles = torch.cat([angles, angles], dim=-1).float()
        return angles.cos(), angles.sin()

    rotary.forward = forward
    return model


def compare(policy, engine, max_response_tokens):
    ids = torch.randint(3, 60, (8, 20), generator=torch.Generator().manual_seed(0)).tolist()
    data = SimpleNamespace(
        train_prompts=[SimpleNamespace(token_ids=tuple(row)) for row in ids],
        max_prompt_tokens=20,
        params=SimpleNamespace(max_response_tokens=max_response_tokens),
    )
    algo = SimpleNamespace(policy=policy, trainer=SimpleNamespace(precision="32-true"))
    return WeightSync().compare(engine, data, algo)


@pytest.fixture
def path(tmp_path):
    return str(saved(tmp_path, "llama", max_position_embeddings=600, initializer_range=0.3))


def test_rotary_table_in_bfloat16_is_noticed(path):
    policy = load_policy(path)
    engine = OpaqueEngine(round_angles(load_policy(path)))
    assert compare(policy, engine, max_response_tokens=10) is None
    assert "Likely cause: the positions" in compare(policy, engine, max_response_tokens=1000)


@pytest.mark.parametrize("max_response_tokens, longest", [(10, 16), (80, 99), (3000, 512)])
def test_probe_is_shorter_than_the_engines_limit(path, max_response_tokens, longest):
    engine = OpaqueEngine(load_policy(path))
    assert compare(load_policy(path), engine, max_response_tokens) is None
    assert engine.longest == longest
