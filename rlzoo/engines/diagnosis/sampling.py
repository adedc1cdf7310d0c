"""Tests whether an engine's tokens are sampled from the policy, whatever log-probs it reports.

If a token is sampled from the policy, its log-prob plus the entropy at its position has a mean of
0. The sum over tokens is a martingale, so end tokens, stop strings and length limits do not bias
it. A selection by reward or length does, so the sample is taken as the responses are generated.

One rare token of an almost certain policy is many standard errors, so the sum is not taken as
normal. Its Chernoff bound is used instead, which is the likelihood ratio of the tokens between
another temperature and the policy's. Such a ratio has a mean of 1, and by Markov's inequality it
exceeds 1 / a with a probability of at most a, for any policy and any number of tokens.

Rounding gives the engine slightly other logits than the trainer, and its log-probs show that. So it
explains a deviation only if the tokens fit the engine's log-probs, and only up to the limit of
`rlzoo.models.rounding`.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.engines.base import SamplingParams
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis.causes import TrainedModule
from rlzoo.errors import UserError
from rlzoo.learning.microbatching import microbatches
from rlzoo.models.gather import as_forward, run_as_forward
from rlzoo.models.logprobs import is_packed, response_hidden
from rlzoo.models.rounding import SAME_KERNELS, same_random_state
from rlzoo.models.vocabulary import (
    Head,
    RunningSoftmax,
    TokenIndex,
    full_precision,
    square_blocks,
    transform_of,
)
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo.utils.ranks import all_gather, world
from rlzoo.utils.rng import shuffled

MAX_SAMPLED_TOKENS = 2**14  # no response is added once the sample has so many
MAX_PASS_TOKENS = 2**16  # the same for all its tokens, with prompts and replies of tools
TEMPERATURE_RATIOS = (0.5, 0.75, 0.9, 0.95, 1.05, 1.1, 1.3, 2.0)  # alternatives to the policy's
FALSE_ALARM = 1e-6  # largest probability that the tokens of an exact sampler count as biased
MIN_EVIDENCE = -math.log(FALSE_ALARM)
SAMPLER_ERROR = SAME_KERNELS  # nats by which a sampler's own arithmetic may favor each token


class TokenSample:
    """A bounded sample of responses. Whether one is in it does not depend on its own tokens.

    Attributes:
        rows: one for each sequence of these responses.
    """

    def __init__(self) -> None:
        self.rows: list[BatchRow] = []
        self.sampled_tokens = 0
        self.pass_tokens = 0

    @property
    def is_full(self) -> bool:
        return self.sampled_tokens >= MAX_SAMPLED_TOKENS or self.pass_tokens >= MAX_PASS_TOKENS

    def add(self, responses: Sequence[BatchRow]) -> None:
        """Adds whole responses of different prompts, until the sample is full.

        Args:
            responses: all that were generated together, in an order that was fixed before.
        """
        for index in shuffled(len(responses), "token sample"):
            if self.is_full:
                return
            for row in filter(count_sampled, responses[index].sequences()):
                self.rows.append(row)
                self.sampled_tokens += count_sampled(row)
                self.pass_tokens += count_all(row)


def count_sampled(row: BatchRow) -> int:
    return len(row.response_ids) if row.generated is None else int(row.generated.sum())


def count_all(row: BatchRow) -> int:
    return len(row.prompt_ids) + len(row.response_ids)


# --- statistics ---------------------------------------------------------------------------------


class SampleScores(NamedTuple):
    """Values of M sampled tokens, nats."""

    logprobs: Tensor  # [M] of the policy
    entropy: Tensor  # [M] of the policy
    alternatives: Tensor  # [K, M] log-probs at each of TEMPERATURE_RATIOS
    engine_logprobs: Tensor  # [M]


class SamplingResult(NamedTuple):
    num_tokens: int
    deviation: float  # mean of log-prob plus entropy, nats a token
    evidence: float  # `log_evidence` against the policy's log-probs
    engine_evidence: float  # the same against the engine's
    temperature_ratio: float  # the alternative that fits the tokens best

    @property
    def is_significant(self) -> bool:
        return self.evidence > MIN_EVIDENCE

    @property
    def fits_engine(self) -> bool:
        """Whether the tokens may be sampled from the distribution that the engine reports."""
        return self.engine_evidence <= MIN_EVIDENCE


def log_evidence(alternatives: Tensor, logprobs: Tensor) -> float:
    """Log of the mean likelihood ratio of K alternatives to a distribution. If that has sampled the
    tokens, up to SAMPLER_ERROR, the result exceeds x with a probability of at most exp(-x).

    Args:
        alternatives: [K, M] log-probs of the tokens under each alternative.
        logprobs: [M] those under the distribution.
    """
    log_ratios = (alternatives.double() - logprobs.double() - SAMPLER_ERROR).sum(1)
    return float(log_ratios.logsumexp(0)) - math.log(len(alternatives))


def summarize(scores: SampleScores) -> SamplingResult:
    best = int(scores.alternatives.double().sum(1).argmax())
    return SamplingResult(
        num_tokens=len(scores.logprobs),
        deviation=float((scores.logprobs + scores.entropy).double().mean()),
        evidence=log_evidence(scores.alternatives, scores.logprobs),
        engine_evidence=log_evidence(scores.alternatives, scores.engine_logprobs),
        temperature_ratio=TEMPERATURE_RATIOS[best],
    )


# --- the trainer's pass -------------------------------------------------------------------------


@torch.no_grad()
def score_sample(module: TrainedModule, rows: Sequence[BatchRow], max_tokens: int) -> SampleScores:
    """The scores of all sampled tokens of some sequences. Collective: each rank computes a part.

    Args:
        max_tokens: of a microbatch.
    """
    policy = module.policy
    rank, world_size = world()
    units = [[i] for i in range(len(rows))]
    sizes = [count_all(row) for row in rows]
    by_rank = microbatches(units, sizes, None, max_tokens, not is_packed(policy), world_size)
    parts = []
    with same_random_state(module.device), module.trainer.precision_plugin.forward_context():
        for indices in by_rank[rank]:
            batch = collate([rows[i] for i in indices if isinstance(i, int)]).to(module.device)
            scores = run_as_forward(policy, score_batch, policy, batch, module.temperature)
            parts.append([values.cpu() for values in scores])
    all_parts = [part for rank_parts in all_gather(parts) for part in rank_parts]
    return SampleScores(*(torch.cat(values, dim=-1) for values in zip(*all_parts, strict=True)))


def score_batch(policy: PreTrainedModel, batch: RolloutBatch, temperature: float) -> SampleScores:
    head = policy.get_output_embeddings()
    tokens = batch.response_ids[batch.response_mask]

    def scored(hidden: Tensor) -> tuple[Tensor, Tensor]:  # FSDP gathers the head in its forward
        weights = Head.of(head, temperature, transform_of(policy))
        with full_precision(hidden):
            return tempered_scores(hidden.to(weights.dtype), weights, tokens)

    logprobs, entropy = as_forward(head, scored, response_hidden(policy, batch))
    engine_logprobs = batch.engine_logprobs[batch.response_mask]
    return SampleScores(logprobs[0], entropy, logprobs[1:], engine_logprobs)


def tempered_scores(hidden: Tensor, head: Head, tokens: Tensor) -> tuple[Tensor, Tensor]:
    """[1 + K, M] log-probs at the head's temperature and at each of TEMPERATURE_RATIOS times it,
    and [M] the entropy at the first. The logits are computed once, a tile at a time.

    Args:
        hidden: [M, D] in the dtype of the products.
    """
    softmaxes = {ratio: RunningSoftmax(tokens) for ratio in (1.0, *TEMPERATURE_RATIOS)}
    blocks = square_blocks(tokens)
    for columns, part in head.parts(blocks):
        for rows in blocks:
            tile = part.tile(hidden[rows])
            index = TokenIndex.of(tokens[rows], columns)
            for ratio, softmax in softmaxes.items():
                softmax.add(rows, tile._replace(scale=tile.scale / ratio), index, overwrite=False)
    logprobs = [softmax.token_logits - softmax.log_norm for softmax in softmaxes.values()]
    return torch.stack(logprobs), softmaxes[1.0].entropy


# --- messages -----------------------------------------------------------------------------------


def describe_fit(result: SamplingResult) -> str:
    """One line for the log, of tokens that have passed the test."""
    if not math.isfinite(result.deviation):
        return "The sampled tokens cannot be tested: the trainer's log-probs are not finite."
    finding = "deviate within the limit" if result.is_significant else "show no bias"
    return (
        f"{result.num_tokens:,} sampled tokens {finding}: log-prob plus entropy is"
        f" {result.deviation:+.2g} nats a token."
    )


def describe_bias(result: SamplingResult, temperature: float, drafts: str | None) -> str:
    """The error for tokens that have failed the test.

    Args:
        drafts: the engine's method of speculative decoding, if it has one.
    """
    if drafts is not None:
        cause = f"speculative decoding ({drafts})"
        fix = "Remove it from engine.options, or from the command of the servers"
    else:
        cause = "a higher temperature, or a penalty on repetition"
        if result.temperature_ratio < 1:
            cause = "a lower temperature, or top-p, top-k or min-p"
        cause += ", which the engine applies although the run does not set it"
        fix = (
            "Remove such defaults from engine.options, the servers or a custom engine, or set"
            " engine=transformers"
        )
    return (
        f"The engine does not sample from the policy, so the gradient would be biased. Over"
        f" {result.num_tokens:,} tokens, log-prob plus entropy is {result.deviation:+.2g} nats a"
        " token instead of 0, which neither chance nor rounding explains. They fit a temperature of"
        f" {result.temperature_ratio * temperature:.3g} better than"
        f" datamodule.temperature={temperature:g}. Likely cause: {cause}. {fix}."
    )


# --- where the test runs ------------------------------------------------------------------------


def is_truncated(params: SamplingParams) -> bool:
    """Whether top-p or top-k excludes tokens, so that they are not the policy's by design."""
    return params.top_p < 1 or params.top_k > 0


def refuse_drafts(engine: object, obstacle: str) -> None:
    """Raises a UserError if an engine whose tokens will not be tested decodes speculatively.

    Args:
        obstacle: why they will not be tested, and what would change that.
    """
    if (method := capabilities(engine).speculative_method) is not None:
        raise UserError(
            f"Speculative decoding ({method}) needs the test of sampled tokens in the first rollout"
            f" step, but {obstacle}. To generate without drafts, remove speculative_config and"
            " spec_* from engine.options, or from the command of the servers."
        )
