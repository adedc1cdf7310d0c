"""The form of the passes over a tile that the compiler sees. tests/cuda_wheels compiles them."""

import itertools
from unittest import mock

import pytest
import torch

from rlzoo.models.vocabulary import Tile, TokenIndex, tile_gradient, tile_sums


def both_passes(tile, is_capped, has_entropy):
    torch.manual_seed(1)
    num_tokens, width = tile.values.shape
    index = TokenIndex.of(torch.randint(3 * width, (num_tokens,)), slice(width, 2 * width))
    assert index.inside.any() and not index.inside.all()
    previous_max, grad_logprobs, grad_entropy, entropy = torch.randn(4, num_tokens)
    sums = tile_sums(tile, index, previous_max, overwrite=False, needs_weights=True)
    slopes = torch.rand(num_tokens, width) if is_capped else None
    of_entropy = (grad_entropy, entropy) if has_entropy else (None, None)
    log_norm = sums[0] + 1
    dtype = tile.values.dtype
    return *sums, tile_gradient(tile, index, slopes, log_norm, grad_logprobs, *of_entropy, dtype)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_traced_form_agrees_and_keeps_its_arguments(dtype):
    torch.manual_seed(0)
    values = torch.randn(12, 7).to(dtype)
    for options in itertools.product([False, True], repeat=2):
        expected = both_passes(Tile(values.clone(), 1.3), *options)
        tile = Tile(values.clone(), torch.tensor(1.3))
        with mock.patch.object(torch.compiler, "is_compiling", return_value=True):
            torch.testing.assert_close(both_passes(tile, *options), expected)
        assert torch.equal(tile.values, values)
