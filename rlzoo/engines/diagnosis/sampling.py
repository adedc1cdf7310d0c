"""Tests whether an engine samples from the policy, whatever log-probs it reports.

If a token is sampled from the policy, its log-prob plus the entropy at its position has a mean of
0. The sum over tokens is a martingale, so end tokens, stop strings and length limits do not bias
it. A selection by reward or length does, so the sample is taken as the responses are generated.

Under a nearly deterministic policy, one rare token moves the sum by many standard errors, so the
test does not assume a normal distribution. It uses the sum's Chernoff bound instead, which is the
likelihood ratio of the tokens between another temperature and the policy's. Such a ratio has a mean
of 1. By Markov's inequality, it exceeds 1 / a with a probability of at most a, for any policy and
any number of tokens.

Rounding gives the engine slightly different logits than the trainer, which shows in the engine's
log-probs. So rounding is accepted as the cause of a deviation only if the tokens fit the engine's
log-probs, and only up to the limit of `rlzoo.models.rounding`.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis.causes import TrainedModule
from rlzoo.errors import UserError
from rlzoo.learning.microbatching import microbatches
from rlzoo.models.attention import is_packed
from rlzoo.models.gather import as_forward, run_as_forward
from rlzoo.models.logit_transform import transform_of
from rlzoo.models.logprobs import response_hidden
from rlzoo.models.rounding import SAME_KERNELS, same_random_state
from rlzoo.models.vocabulary import Head, RunningSoftmax, TokenIndex, full_precision, square_blocks
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo.utils.ranks import all_gather, world
from rlzoo.utils.rng import shuffled

# The sampling test checks that the engine samples from the policy. It stops collecting responses
# once it has this many generated tokens.
MAX_SAMPLED_TOKENS = 2**14
# The sampling test, which checks that the engine samples from the policy, also stops collecting
# responses at this many tokens in total. Prompts and tool replies count too.
MAX_PASS_TOKENS = 2**16
# To detect a wrong sampling temperature, the tokens' likelihood is also computed at these multiples
# of the configured temperature.
TEMPERATURE_RATIOS = (0.5, 0.75, 0.9, 0.95, 1.05, 1.1, 1.3, 2.0)
# The sampling test wrongly rejects a correct engine with at most this probability.
FALSE_ALARM = 1e-6
MIN_EVIDENCE = -math.log(FALSE_ALARM)
# The sampling test tolerates an error of this many nats per token, for rounding in the engine's
# sampling code.
SAMPLER_ERROR = SAME_KERNELS


class TokenSample:
    """A size-limited sample of responses, on which the engine's sampling is tested.

    Whether a response is included does not depend on its own tokens.

    Attributes:
        rows: one row for each sequence of the included responses.
    """

    def __init__(self) -> None:
        self.rows: list[BatchRow] = []
        self.sampled_tokens = 0
        self.pass_tokens = 0

    @property
    def is_full(self) -> bool:
        return self.sampled_tokens >= MAX_SAMPLED_TOKENS or self.pass_tokens >= MAX_PASS_TOKENS

    def add(self, responses: Sequence[BatchRow]) -> None:
        """Adds whole responses in a shuffled order, until the sample is full.

        Args:
            responses: all responses that were generated together, in an order that was fixed before
                generation.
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
    """The log-probs and entropies of M sampled tokens, in nats."""

    # [M] the log-prob of each sampled token under the policy.
    logprobs: Tensor
    # [M] the policy's entropy at each sampled token's position.
    entropy: Tensor
    # [K, M] the tokens' log-probs at other temperatures, with one row for each of the K entries of
    # TEMPERATURE_RATIOS.
    alternatives: Tensor
    engine_logprobs: Tensor  # [M]


class SamplingResult(NamedTuple):
    num_tokens: int
    # The mean over tokens of (log-prob + entropy), in nats per token.
    deviation: float
    # The evidence that the tokens were not sampled from the policy's log-probs, as a log likelihood
    # ratio; see `log_evidence`.
    evidence: float
    # The evidence that the tokens were not sampled from the log-probs that the engine reported, as
    # a log likelihood ratio.
    engine_evidence: float
    # The entry of TEMPERATURE_RATIOS (a multiple of the configured temperature) at which the
    # sampled tokens are most likely.
    temperature_ratio: float

    @property
    def is_significant(self) -> bool:
        return self.evidence > MIN_EVIDENCE

    @property
    def fits_engine(self) -> bool:
        """Whether the tokens are consistent with the log-probs that the engine reported."""
        return self.engine_evidence <= MIN_EVIDENCE


def log_evidence(alternatives: Tensor, logprobs: Tensor) -> float:
    """Measures the evidence that tokens were not sampled from a null distribution.

    Returns the log of the mean likelihood ratio of K alternative distributions to the null.

    If the tokens were sampled from the null distribution, up to SAMPLER_ERROR, the result exceeds x
    with a probability of at most exp(-x).

    Args:
        alternatives: [K, M] log-probs of the tokens under each alternative.
        logprobs: [M] log-probs of the tokens under the null distribution.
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
    """Scores all sampled tokens of `rows` with the trainer's policy.

    All ranks must call it, and each computes a part.

    Args:
        max_tokens: the maximum number of tokens in a microbatch.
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

    # This function runs as the LM head's `forward`, since FSDP gathers the head's weights only
    # during that call.
    def scored(hidden: Tensor) -> tuple[Tensor, Tensor]:
        weights = Head.of(head, temperature, transform_of(policy))
        with full_precision(hidden):
            return tempered_scores(hidden.to(weights.dtype), weights, tokens)

    logprobs, entropy = as_forward(head, scored, response_hidden(policy, batch))
    engine_logprobs = batch.engine_logprobs[batch.response_mask]
    return SampleScores(logprobs[0], entropy, logprobs[1:], engine_logprobs)


def tempered_scores(hidden: Tensor, head: Head, tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the tokens' log-probs at several temperatures, [1 + K, M], and the entropy, [M].

    The first row and the entropy are at the head's temperature. The other K rows are at that
    temperature times each of TEMPERATURE_RATIOS. The logits are computed once, a tile at a time.

    Args:
        hidden: [M, D] hidden states, in the dtype in which the head's matrix product runs.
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
    """Returns the log line for when the sampling test does not reject the engine."""
    if not math.isfinite(result.deviation):
        return "The sampled tokens cannot be tested: the trainer's log-probs are not finite."
    finding = "deviate within the limit" if result.is_significant else "show no bias"
    return (
        f"{result.num_tokens:,} sampled tokens {finding}: log-prob plus entropy is"
        f" {result.deviation:+.2g} nats per token."
    )


def describe_bias(result: SamplingResult, temperature: float, drafts: str | None) -> str:
    """Returns the error message for tokens that have failed the sampling test.

    Args:
        drafts: the engine's method of speculative decoding, if it has one.
    """
    if drafts is not None:
        cause = f"speculative decoding ({drafts})"
        fix = "Remove it from engine.options, or from the server command"
    else:
        cause = "a higher temperature, or a repetition penalty"
        if result.temperature_ratio < 1:
            cause = "a lower temperature, or top-p, top-k or min-p"
        cause += ", which the engine applies although the run does not set it"
        fix = (
            "Remove such defaults from engine.options, the servers or a custom engine, or set"
            " engine=transformers"
        )
    return (
        "The engine is not sampling from the policy, so the gradient would be biased. Over"
        f" {result.num_tokens:,} tokens, log-prob plus entropy is {result.deviation:+.2g} nats per"
        " token instead of 0, which is too large for noise or rounding error. The tokens fit a"
        f" temperature of {result.temperature_ratio * temperature:.3g} better than"
        f" datamodule.temperature={temperature:g}. Likely cause: {cause}. {fix}."
    )


# --- where the test runs ------------------------------------------------------------------------


def refuse_drafts(engine: object, obstacle: str) -> None:
    """Raises a UserError if the engine uses speculative decoding.

    It is called when the sampling test, which speculative decoding requires, will not run.

    Args:
        obstacle: why the sampling test will not run, and how the user can change that.
    """
    if (method := capabilities(engine).speculative_method) is not None:
        raise UserError(
            f"Speculative decoding ({method}) requires the sampling check in the first rollout"
            f" step, but {obstacle}. To disable speculative decoding, remove speculative_config and"
            " spec_* from engine.options, or from the server command."
        )
