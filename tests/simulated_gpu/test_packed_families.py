"""Packed rows on a GPU have the log-probs of padded ones, whatever heads a family has.

PyTorch's kernel wants heads of one size for queries, keys and values, a multiple of 8, 256 at most.
"""

import csv
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from transformers import PreTrainedModel

from rlzoo.engines.transformers.decoding import ATTENTION, CachedDecoder
from rlzoo.models.attention import is_packed
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo_bench.families._tiny_models import tiny_model
from tests.conftest import make_tiny_model
from tests.models.packed_batches import batch
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.products import unsplit_sums

pytestmark = pytest.mark.slow

with open(Path(__file__).parents[2] / "docs/architectures.csv") as table:
    PACKED = [row["family"] for row in csv.DictReader(table) if "packed" in row["attention"]]


def test_heads_that_the_kernel_refuses_are_packed(tmp_path):
    families = {
        "llama": {"head_dim": 12},
        "afmoe": {"head_dim": 12},  # takes a view of what attention returns
        "deepseek_v3": {},  # heads of 16 for queries and keys, of 8 for values
        "gemma4_text": {},  # heads of 8 in one layer, of 512 in the other
    }
    run_on_simulated_gpu(check_families, tmp_path, families)


@pytest.mark.heavy
def test_every_family_that_packs(tmp_path):
    assert len(PACKED) > 60
    run_on_simulated_gpu(check_families, tmp_path, dict.fromkeys(PACKED, {}))


def check_families(folder: Path, families: dict[str, dict[str, Any]]) -> None:
    """
    Args:
        families: settings of each, beside the usual ones of a tiny model.
    """
    for family, settings in families.items():
        tiny_model(family, **settings).save_pretrained(folder / family)
        policy = load_policy(str(folder / family)).to("cuda")
        assert is_packed(policy), family
        logprobs, gradient = scores_and_gradient(policy)
        policy.set_attn_implementation("sdpa")
        expected, expected_gradient = scores_and_gradient(policy)
        assert (logprobs - expected).abs().max() < 5e-3, family
        error = (gradient - expected_gradient).norm() / expected_gradient.norm()
        assert error < 5e-3, f"{family}: the gradient is {error:.1%} off"


@unsplit_sums()
def scores_and_gradient(policy: PreTrainedModel) -> tuple[torch.Tensor, torch.Tensor]:
    """[B, T] log-probs and the gradient of their weighted sum, in float16, on the CPU."""
    policy.zero_grad()
    rows = batch().to("cuda")
    with torch.autocast("cuda", torch.float16):
        logprobs = response_scores(policy, rows, 1.0).logprobs
    weights = torch.linspace(-1, 1, len(logprobs), device="cuda")[:, None]  # as advantages
    (logprobs * rows.response_mask * weights).sum().backward()
    gradients = [p.grad.flatten() for p in policy.parameters() if p.grad is not None]
    return logprobs.detach().cpu(), torch.cat(gradients).cpu()


def check_heads_of_sdpa() -> None:
    policy, heads = make_tiny_model().to("cuda"), []  # two heads share their keys

    def record(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, **options: Any) -> Any:
        heads.append((query.shape[1], key.shape[1], value.shape[1]))
        return sdpa(query, key, value, **options)

    sdpa = torch.nn.functional.scaled_dot_product_attention
    with mock.patch("torch.nn.functional.scaled_dot_product_attention", record), torch.no_grad():
        logprobs = response_scores(policy, batch().to("cuda"), 1.0).logprobs.cpu()
        policy.set_attn_implementation(ATTENTION)
        CachedDecoder(policy, 1).prefill([[2, 3, 4]])
    assert heads == 2 * (7 + 1) * [(2, 2, 2)]  # layers * (rows + the prompt)
    torch.testing.assert_close(logprobs, response_scores(make_tiny_model(), batch(), 1.0).logprobs)


def test_sdpa_gets_keys_for_each_head_without_flash_attention():
    """In float32, as on a T4 or V100. Else PyTorch stores a weight for every pair of tokens."""
    run_on_simulated_gpu(check_heads_of_sdpa)
