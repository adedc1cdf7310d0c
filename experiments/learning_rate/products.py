"""Makes `bf16-mixed` affordable on a processor without instructions for bfloat16.

PyTorch's matrix products in bfloat16 are 3 to 30 times slower there than in float32. These take
their inputs in bfloat16, sum in float32 and round the result, as such instructions and GPUs do.
"""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from rlzoo.models.cpu import has_bfloat16_products


def product(function: Callable[..., Tensor], *factors: Tensor, **scales: float) -> Tensor:
    """With `out=`, a function of torch has another kernel than the one that this replaces."""
    dtype = factors[0].dtype
    if dtype == torch.bfloat16:
        factors = tuple(factor.float() for factor in factors)
    return function(*factors, **scales, out=factors[0].new_empty(0)).to(dtype)


@contextmanager
def products_summed_in_float32() -> Iterator[None]:
    library = torch.library.Library("aten", "IMPL")
    if not has_bfloat16_products():
        with warnings.catch_warnings(action="ignore"):  # that a kernel is replaced
            for name in ("mm", "bmm", "addmm"):
                library.impl(name, partial(product, getattr(torch, name)), "CPU")
    try:
        yield
    finally:
        library._destroy()
