"""rlzoo's compiled kernels, through the real Inductor and Triton."""

from unittest import mock

import torch
from torch._dynamo.utils import counters
from torch._inductor.runtime.triton_heuristics import CachingAutotuner
from torch._inductor.utils import fresh_cache, run_and_get_code
from torch.testing import assert_close

from rlzoo.models.compiled import compiler
from rlzoo.models.gated_mlp import GatedActivation
from rlzoo.models.logit_transform import PLAIN, LogitTransform
from rlzoo.models.vocabulary import Head, RunningSoftmax, TokenIndex, logit_gradient

WIDTH = 16
# The tokens and vocabulary entries of tiles.
SHAPES = [(1, 1), (7, 1), (1, 33), (40, 40), (9, 2500), (300, 17)]
HEADS = {  # the dtype of the logits, their transform, and whether all options are on
    "float32": (torch.float32, PLAIN, False),
    "bfloat16": (torch.bfloat16, LogitTransform(scale=0.5), True),
    "capped": (torch.float32, LogitTransform(cap=3.0), True),
}


def tile_results(num_tokens, width, dtype, transform, with_options):
    """Both passes over a tile that holds about half of the sampled tokens."""
    torch.manual_seed(0)
    temperature = 0.5 + num_tokens / 100
    head = Head(torch.randn(width, WIDTH).to("cuda", dtype), None, dtype, temperature, transform)
    tile = head.tile(torch.randn(num_tokens, WIDTH).to("cuda", dtype))
    tokens = torch.randint(2 * width, (num_tokens,)).cuda()
    index = TokenIndex.of(tokens, slice(0, width))
    softmax = RunningSoftmax(tokens)
    weights, _ = softmax.add(slice(None), tile, index, overwrite=False, needs_weights=with_options)
    grad_logprobs, *of_entropy = torch.randn(3 if with_options else 1, num_tokens).cuda()
    gradient = logit_gradient(head, tile, index, softmax.log_norm, grad_logprobs, *of_entropy)
    return softmax.max_logit, softmax.others, softmax.moment, weights, gradient


def activation_results(num_tokens):
    torch.manual_seed(0)
    gate, up, gradient = torch.randn(3, 1, num_tokens, WIDTH).to("cuda", torch.bfloat16)
    inputs = [x.clone().requires_grad_() for x in (gate, up)]
    output = GatedActivation.apply(*inputs)
    return output, *torch.autograd.grad(output, inputs, gradient.clone())


def assert_agrees_with_uncompiled(function, *arguments):
    compiler.is_on = False
    expected = function(*arguments)
    compiler.is_on = True
    for actual, wanted in zip(function(*arguments), expected, strict=True):
        is_half = wanted is not None and wanted.dtype == torch.bfloat16
        assert_close(actual, wanted, rtol=2**-6 if is_half else 1e-4, atol=1e-5)


def check_values():
    """Each function is compiled once for each head, whatever the shapes and the temperature."""
    for shape in SHAPES:
        assert_agrees_with_uncompiled(activation_results, shape[0])
        for head in HEADS.values():
            assert_agrees_with_uncompiled(tile_results, *shape, *head)
    assert counters["stats"]["unique_graphs"] == 2 + 2 * len(HEADS)


def triton_kernels(first_shape):
    """The sizes for which a new process tunes the kernels of a tile, and their statements."""
    with fresh_cache():
        _, modules = run_and_get_code(tile_results, *first_shape, *HEADS["float32"])
    lines = [line.strip() for module in modules for line in module.splitlines()]
    return [line for line in lines if line.startswith(("size_hints", "tmp", "tl.", "for "))]


def check_first_shape_is_irrelevant():
    small, large = (triton_kernels(shape) for shape in [(2, 3), (300, 2500)])
    assert small and small == large


def main():
    with mock.patch.object(CachingAutotuner, "bench", side_effect=AssertionError("is timed")):
        check_values()
        check_first_shape_is_irrelevant()
    assert not compiler.has_failed


if __name__ == "__main__":
    main()
