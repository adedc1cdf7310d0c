"""Batches, with their scores and gradient."""

import torch

from rlzoo.models.gradient_checkpointing import enable_checkpointing
from rlzoo.models.logprobs import response_scores
from rlzoo.types import BatchRow, collate

LENGTHS = ((3, 9), (1, 1), (14, 2), (5, 30), (2, 17), (14, 11), (14, 1))  # of prompt and response
SHARED = {5: 2, 6: 2}  # rows with the prompt of another one


def batch():
    chance = torch.Generator().manual_seed(0)
    ids = [torch.randint(2, 40, (sum(pair),), generator=chance) for pair in LENGTHS]
    for row, first in SHARED.items():
        ids[row][: LENGTHS[row][0]] = ids[first][: LENGTHS[row][0]]
    rows = [
        BatchRow(x[:prompt].tolist(), x[prompt:])
        for x, (prompt, _) in zip(ids, LENGTHS, strict=True)
    ]
    return collate(rows)


def scores_and_gradient(model, checkpointing=False, rows=None):
    rows = batch() if rows is None else rows
    model.train()
    if checkpointing:
        enable_checkpointing(model)
    scores = response_scores(model, rows, 0.7)
    (scores.logprobs * rows.response_mask).sum().backward()
    gradient = torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])
    return scores.logprobs.detach(), gradient
