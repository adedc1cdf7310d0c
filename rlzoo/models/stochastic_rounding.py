"""Rounds weights to half precision stochastically, so that small changes survive on average.

Adapters change a weight by far less than the distance between two bfloat16 numbers. Rounding to the
nearest number would give the old weight back, so the inference engine would keep sampling from the
untrained model.
"""

import torch
from torch import Tensor

# The number of float32 mantissa bits that each half-precision dtype lacks.
DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}


def round_stochastically(weight: Tensor, dtype: torch.dtype, seed: int) -> Tensor:
    """Rounds a float32 matrix to half precision, keeping each entry's expected value.

    Each entry is randomly rounded up or down. The same seed gives the same result on any device.
    """
    size = 1 << DROPPED_BITS[dtype]
    generator = torch.Generator().manual_seed(seed)
    # An entry's noise is the sum of a random number for its row and one for its column, modulo
    # `size`. Such sums are uniform and pairwise independent.
    rows, columns = (
        torch.randint(size, (length,), generator=generator, dtype=torch.int32, device="cpu")
        for length in weight.shape
    )
    bits = rows.to(weight.device)[:, None] + columns.to(weight.device)
    bits.bitwise_and_(size - 1)
    bits.add_(weight.view(torch.int32))
    bits.bitwise_and_(-size)
    # The noise can turn the bits of a NaN into those of a number.
    return bits.view(torch.float32).masked_fill_(weight.isnan(), torch.nan).to(dtype)
