"""A GPU's aligned tiles of logits give the same results as whole logits."""

import pytest
import torch

from rlzoo.models import logprobs
from rlzoo.models.gradnorms import head_gradient_norms
from rlzoo.models.vocabulary import TILE_ELEMENTS
from tests.simulated_gpu import run_on_simulated_gpu

pytestmark = pytest.mark.slow


def test_aligned_tiles_change_no_result():
    run_on_simulated_gpu(compare_with_whole_logits)


def compare_with_whole_logits() -> None:
    torch.manual_seed(0)
    TILE_ELEMENTS["cuda"] = 16 * 200
    logprobs.MAX_STORED_LOGITS = 0
    # The last tiles of these vocabularies have 1, 7 and 96 entries.
    for size in (257, 303, 352):
        head = torch.nn.Linear(8, size, device="cuda")
        hidden = torch.randn(16, 8, device="cuda", requires_grad=True)
        tokens = torch.tensor([0, 127, 128, size - 1, *torch.randint(size, (12,))], device="cuda")
        whole = head(hidden).log_softmax(-1).gather(1, tokens[:, None])[:, 0]
        tiled = logprobs.token_scores(hidden, head, tokens, 1.0).logprobs
        inputs = (hidden, head.weight, head.bias)
        expected, actual = ((x, *torch.autograd.grad(x.sum(), inputs)) for x in (whole, tiled))
        torch.testing.assert_close(actual, expected)
        norms = head_gradient_norms([hidden.detach()], head.weight, [tokens], 1.0, head.bias)
        torch.testing.assert_close(norms[0], expected[2].norm())
