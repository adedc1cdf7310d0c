"""Matrix products that round as those of a GPU do.

cuBLAS chooses a kernel by the shape of a product, and kernels split their sums differently. So a
row gets other last bits among other numbers of rows. The simulated GPU computes like this.
`gpu_rounding` does it for tensors of the CPU, and so does this module as a plugin of pytest:

    python -m pytest -p tests.simulated_gpu.products tests/models/test_checks.py
"""

import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from torch import Tensor

aten = torch.ops.aten
MAX_PARTS = int(os.environ.get("SIMULATED_GPU_PARTS", 3))  # of a sum


def round_to_tf32(x: Tensor) -> Tensor:
    """float32 values with 10 of their 23 bits of mantissa."""
    bits = x.view(torch.int32) + 2**12
    return bits.bitwise_and_(-(2**13)).view(torch.float32)


def rounded_product(left: Tensor, right: Tensor) -> Tensor:
    """left @ right. Half precision is summed in float32 and rounded once, as on tensor cores.
    PyTorch's own kernels for it are many times slower on a CPU without AVX-512."""
    dtype = left.dtype
    if dtype == right.dtype and dtype in (torch.bfloat16, torch.float16):
        left = left.float()
        right = right.float()
    multiply = torch.mm if left.ndim == 2 else torch.bmm  # with `out`, which nothing replaces
    return multiply(left, right, out=left.new_empty(0)).to(dtype)


def summed_parts(left: Tensor, right: Tensor) -> Tensor:
    """left @ right, in at least float32. Each part of a split sum is rounded to the dtype of the
    factors, as PyTorch allows by default (`allow_bf16_reduced_precision_reduction`)."""
    num_rows = left.shape[:-1].numel()
    allows_tf32 = torch.backends.cuda.matmul.fp32_precision == "tf32"
    if allows_tf32 and left.dtype == right.dtype == torch.float32 and num_rows > 1:
        left = round_to_tf32(left)  # a single row does not use tensor cores
        right = round_to_tf32(right)
    num_parts = 1 + (num_rows.bit_length() + right.shape[-1].bit_length()) % MAX_PARTS
    pairs = zip(left.chunk(num_parts, -1), right.chunk(num_parts, -2), strict=True)
    first, *others = (rounded_product(*pair) for pair in pairs)
    return sum(others, first.to(torch.promote_types(left.dtype, torch.float32)))


def product(left: Tensor, right: Tensor) -> Tensor:
    """`aten::mm` and `aten::bmm`."""
    return summed_parts(left, right).to(left.dtype)


def add_product(
    bias: Tensor, left: Tensor, right: Tensor, beta: float = 1, alpha: float = 1
) -> Tensor:
    """`aten::addmm` and `aten::baddbmm`."""
    total = alpha * summed_parts(left, right)
    if beta:  # else the bias may be uninitialized
        total.add_(bias, alpha=beta)
    return total.to(left.dtype)


def add_product_in_place(total: Tensor, left: Tensor, right: Tensor, **factors: float) -> Tensor:
    """`aten::addmm_`."""
    return total.copy_(add_product(total, left, right, **factors))


def add_product_in_float32(
    bias: Tensor, left: Tensor, right: Tensor, out_dtype: torch.dtype, *, out: Tensor
) -> Tensor:
    """`aten::addmm` with `out_dtype`, which only GPUs have: no part of the sum is rounded."""
    if left.dtype != right.dtype or left.itemsize != 2:
        raise RuntimeError("mat1 and mat2 must both be float16 or bfloat16")
    if not bias.dtype == out.dtype == out_dtype == torch.float32:
        raise RuntimeError("self, out and out_dtype must be float32")
    return out.copy_(bias + aten.mm.out(left.float(), right.float(), out=out.new_empty(0)))


PRODUCTS = {
    aten.mm.default: product,
    aten.bmm.default: product,
    aten.addmm.default: add_product,
    aten.baddbmm.default: add_product,
    aten.addmm_.default: add_product_in_place,
    aten.addmm.dtype_out: add_product_in_float32,
}


@contextmanager
def gpu_rounding(tf32: bool = False) -> Iterator[None]:
    """Context in which the CPU has these products. It needs no process of its own."""
    previous = torch.get_float32_matmul_precision()
    with torch.library._scoped_library("aten", "IMPL") as library:
        with warnings.catch_warnings(action="ignore"):  # that kernels are replaced
            for operation, kernel in PRODUCTS.items():
                library.impl(operation, kernel, "CPU", allow_override=True)
        torch.set_float32_matmul_precision("high" if tf32 else previous)
        try:
            yield
        finally:
            torch.set_float32_matmul_precision(previous)


@contextmanager
def unsplit_sums() -> Iterator[None]:
    """Context in which no sum is split, to test the precision of other kernels than products."""
    with mock.patch(f"{__name__}.MAX_PARTS", 1):
        yield


@pytest.fixture(scope="session", autouse=True)
def gpu_rounding_in_all_tests() -> Iterator[None]:
    with gpu_rounding():
        yield
