"""Computes the gradient norms of responses, from which samplers such as GVM set budgets."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.learning.episode_splitting import Entry, cuts_of, entry_rows, rollout_of
from rlzoo.learning.microbatching import microbatches
from rlzoo.learning.scoring import scoring_batches
from rlzoo.models.attention import is_packed
from rlzoo.models.gather import gathered_in_place, run_as_forward
from rlzoo.models.gradnorms import backward_norms, head_gradient_norms
from rlzoo.models.logit_transform import transform_of
from rlzoo.models.logprobs import response_hidden
from rlzoo.models.vocabulary import has_float32_output
from rlzoo.samplers.base import Sampler, successes
from rlzoo.types import NormOf, Rollouts, collate
from rlzoo.utils.ranks import all_gather, world

if TYPE_CHECKING:
    from rlzoo.rollouts.generate import RolloutGenerator


def response_norms(
    policy: PreTrainedModel,
    rollouts: Rollouts,
    sampler: Sampler,
    generator: RolloutGenerator,
    max_tokens: int,
) -> list[float]:
    """Returns, for each prompt, the average gradient norm of its correct responses, [P].

    `sampler.average` chooses the mean or the root mean square. Norms at the output head need as
    much memory as computing the logits; other norms also need a backward pass.

    Args:
        generator: has the sampling parameters, and the ledger that counts the passes.
        max_tokens: the maximum number of tokens in a forward pass.
    """
    indices = (successes(rollouts) & ~rollouts.excluded).nonzero()[:, 0]
    tokens = sum(rollouts.num_tokens(i) for i in indices.tolist())
    generator.ledger.record_passes("planning", tokens, backward=sampler.norm_of != "head")
    params = generator.params
    with generator.ledger.phase("planning"):
        norms = gradient_norms(
            policy,
            replace(rollouts, top_k=params.top_k, top_p=params.top_p),
            indices.tolist(),
            temperature=params.temperature,
            max_tokens=max_tokens,
            norm_of=sampler.norm_of,
        )
    if sampler.logprob == "mean":
        norms = norms / rollouts.lengths[indices]
    group_ids = rollouts.group_ids[indices]
    return average_norms(norms, group_ids, len(rollouts.prompts), sampler.average).tolist()


def average_norms(norms: Tensor, group_ids: Tensor, num_prompts: int, average: str) -> Tensor:
    """Returns each prompt's mean or root mean square gradient norm, [num_prompts].

    `group_ids`, [n], gives the prompt of each of the `norms`, [n]. A prompt without norms gets 0.
    """
    power = 2.0 if average == "rms" else 1.0
    sums = torch.zeros(num_prompts).index_add(0, group_ids, norms**power)
    return (sums / group_ids.bincount(minlength=num_prompts).clamp(min=1)) ** (1 / power)


@torch.no_grad()
def gradient_norms(
    policy: PreTrainedModel,
    rollouts: Rollouts,
    indices: list[int],
    *,
    temperature: float,
    max_tokens: int,
    norm_of: NormOf = "head",
) -> Tensor:
    """Returns the gradient norm of each response's summed log-prob, [len(indices)].

    See docs/formulas.md 9.2. The norm at the output head needs only forward passes. For other
    parameters, each response needs a backward pass. All ranks must call this: each computes a part,
    and returns all norms.
    """
    if norm_of != "head":
        return backward_norms(policy, rollouts, indices, norm_of, temperature)
    rank = world()[0]
    rank_norms: dict[int, float] = {}
    padded = not is_packed(policy)
    cuts = cuts_of(rollouts)
    tokens = [rollouts.num_tokens(i) for i in range(len(rollouts))]

    def passes_of(group: list[Entry]) -> list[list[Entry]]:
        """Splits a group of sequences into forward passes that all run on one rank.

        An episode's norm needs all of its sequences, so they cannot be spread over ranks.
        """
        if cuts.pieces.keys().isdisjoint(group):
            return [group]
        units = [[rollout_of(entry)] for entry in group]
        return microbatches(units, tokens, None, max_tokens, padded, 1, cuts)[0]

    by_rank = scoring_batches(rollouts, indices, max_tokens, padded, may_split=False)
    for groups in zip(*by_rank, strict=True):
        passes = [passes_of(group) for group in groups]
        # With sharded weights all ranks must run the same number of passes, so empty ones are
        # added.
        missing = max(map(len, passes)) - len(passes[rank])
        rank_norms |= head_norms(policy, rollouts, passes[rank] + [[]] * missing, temperature)
    all_norms = {i: norm for part in all_gather(rank_norms) for i, norm in part.items()}
    return torch.tensor([all_norms[i] for i in indices], dtype=torch.float32)


def head_norms(
    policy: PreTrainedModel, rollouts: Rollouts, passes: list[list[Entry]], temperature: float
) -> dict[int, float]:
    """Runs forward passes, and returns each rollout's gradient norm at the output head."""
    head = policy.get_output_embeddings()
    # Maps a rollout's index to the hidden states of each of its sequences.
    hidden: dict[int, list[Tensor]] = {}
    tokens: dict[int, list[Tensor]] = {}

    def read(entries: list[Entry]) -> None:
        batch = collate(entry_rows(rollouts, entries)).to(head.weight.device)
        lengths = batch.response_mask.sum(-1).tolist()
        row_tokens = batch.response_ids[batch.response_mask].split(lengths)
        row_hidden = response_hidden(policy, batch).split(lengths)
        for row, entry in enumerate(entries):
            hidden.setdefault(rollout_of(entry), []).append(row_hidden[row])
            tokens.setdefault(rollout_of(entry), []).append(row_tokens[row])

    def read_last() -> Tensor:
        read(passes[-1])
        states = [torch.cat(pieces) for pieces in hidden.values()]
        ids = [torch.cat(pieces) for pieces in tokens.values()]
        with gathered_in_place(head.parameters()):
            bias = getattr(head, "bias", None)
            settings = transform_of(policy), has_float32_output(head), rollouts.truncation
            return head_gradient_norms(states, head.weight, ids, temperature, bias, *settings)

    for entries in passes[:-1]:
        run_as_forward(policy, partial(read, entries))
    norms = run_as_forward(policy, read_last)
    return dict(zip(hidden, norms.tolist(), strict=True))
