"""Requests for the transformers engine."""

import torch

from rlzoo.engines.base import Request

CPU = torch.device("cpu")
PROMPTS = [(5, 6, 7), (8,), (9, 10, 11, 12, 13, 14), (3, 4)]


def requests(*sizes: int) -> list[Request]:
    return [
        Request(prompt, tuple(100 * i + j for j in range(n)))
        for i, (prompt, n) in enumerate(zip(PROMPTS, sizes, strict=False))
    ]
