"""Losses as pure functions of tensors. Token losses are weighted sums, never means.

Only the caller knows the divisor of the optimizer step, over all its microbatches and ranks.
Letters in shapes are those of `rlzoo.types`: B rollouts, T response tokens (padded).
"""

import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple, get_args

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid

from rlzoo.errors import UserError
from rlzoo.types import RolloutBatch
from rlzoo.types.conversion import Mask, as_named, as_scalar, converts_tensors, describe_result

# Log-ratios are clamped to this many nats, so that exp does not overflow.
MAX_LOG_RATIO = 20.0
KLEstimator = Literal["k1", "k2", "k3", "k3_ratio"]
KL_ESTIMATORS = get_args(KLEstimator)
TISMode = Literal["token_truncate", "token_mask", "geometric_mask"]


class LossOutput(NamedTuple):
    loss_sum: Tensor  # scalar with gradient: the weighted sum over response tokens
    metrics: dict[str, Tensor]  # detached scalars: weighted sums over response tokens


def as_loss_output(result: Any, algo: object, hook: str) -> LossOutput:
    """Converts a loss hook's result to a `LossOutput` of float32 scalars.

    The hook may return the summed loss, or the pair (summed loss, metrics).

    Raises:
        UserError: the loss or a metric is not one number.
    """
    is_pair = isinstance(result, tuple | list) and len(result) == 2
    loss_sum, metrics = result if is_pair else (result, {})
    source = f"{type(algo).__name__}.{hook} returned"
    metrics = as_named(metrics, source)
    for name, value in (("the loss", loss_sum), *metrics.items()):
        if value is None or (isinstance(value, Tensor) and value.numel() != 1):
            raise UserError(
                f"{source} {describe_result(value)} as {name}. Return LossOutput(loss, metrics)"
                " with sums, such as (batch.weights * losses).sum()."
            )
    sums = {name: as_scalar(value, source, name).float() for name, value in metrics.items()}
    return LossOutput(as_scalar(loss_sum, source, "the loss").float(), sums)


def zero_without_advantage[Method: Callable[..., object]](method: Method) -> Method:
    """Decorator: declares that the method gives no gradient to responses with advantage 0.

    The trainer can then skip their forward and backward pass. An override has to declare it again.
    """
    vars(method)["zero_without_advantage"] = True
    return method


def token_level[Method: Callable[..., object]](method: Method) -> Method:
    """Declares that an algorithm's method treats each token independently of the others.

    A loss that is a sum over tokens does so. The sequences of a long episode may then go into
    different microbatches. An override has to declare it again.
    """
    vars(method)["token_level"] = True
    return method


@converts_tensors
def policy_gradient_loss(logprobs: Tensor, advantages: Tensor, weights: Tensor) -> LossOutput:
    """-A * log pi summed over response tokens: no ratio, no clip (RAFT; arXiv:2504.11343 Eq. 1).

    Args:
        logprobs, advantages, weights: [B, T], as in `clipped_surrogate_loss`.
    """
    masked_logprobs = torch.where(weights != 0, logprobs, 0.0)
    return LossOutput((weights * -advantages * masked_logprobs).sum(), {})


@converts_tensors
def clipped_surrogate_loss(
    logprobs: Tensor,
    old_logprobs: Tensor,
    advantages: Tensor,
    weights: Tensor,
    *,
    clip_low: float | None = 0.2,
    clip_high: float | None = 0.2,
    dual_clip: float | None = None,
) -> LossOutput:
    """PPO's clipped surrogate, summed over response tokens (arXiv:1707.06347 Eq. 7).

    With r = exp(logprobs - old_logprobs), each token contributes
    -min(r * A, clip(r, 1 - clip_low, 1 + clip_high) * A), times its weight. The log-ratio is
    clamped to +-20 nats to prevent overflow.

    Args:
        logprobs: [B, T] log pi_theta(token), nats; carries gradient.
        old_logprobs: [B, T] log pi_old(token), nats; float32, no gradient.
        advantages: [B, T] one per token. They may differ within a rollout, as in PPO, VinePPO or
            distillation.
        weights: [B, T] float32; 0 off the response. Contains the aggregation (token mean, sequence
            mean or fixed length, see `microbatching.token_weights`) and the rollout's weight.
        clip_low, clip_high: width of the clip range below and above r = 1; None does not clip.
        dual_clip: bounds the loss at -A * dual_clip where A < 0 (arXiv:1912.09729).
    """
    log_ratio = policy_log_ratio(logprobs, old_logprobs, weights)
    return _clipped(log_ratio, advantages, weights, clip_low, clip_high, dual_clip)


@converts_tensors
def sequence_clipped_surrogate_loss(
    logprobs: Tensor,
    old_logprobs: Tensor,
    advantages: Tensor,
    weights: Tensor,
    *,
    clip_low: float | None = 3e-4,
    clip_high: float | None = 4e-4,
) -> LossOutput:
    """GSPO's surrogate, summed over response tokens (arXiv:2507.18071 Eq. 5 and 7).

    Each response has one ratio, the geometric mean of its tokens' ratios. The mean log-ratio is
    clamped to +-20 nats, the log-ratios of single tokens are not.

    Args:
        logprobs, old_logprobs, advantages, weights: [B, T], as in `clipped_surrogate_loss`.
        clip_low, clip_high: width of the clip range of the sequence ratio. The paper has 3e-4 and
            4e-4, since the mean over tokens varies far less than a single token.
    """
    log_ratio = torch.where(weights != 0, logprobs - old_logprobs, 0.0)
    lengths = (weights != 0).sum(-1, keepdim=True).clamp(min=1)
    mean = (log_ratio.sum(-1, keepdim=True) / lengths).clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)
    return _clipped(mean.expand_as(log_ratio), advantages, weights, clip_low, clip_high, None)


@converts_tensors
def clipped_weight_loss(
    logprobs: Tensor,
    old_logprobs: Tensor,
    advantages: Tensor,
    weights: Tensor,
    *,
    clip_low: float | None = None,
    clip_high: float | None = 4.0,
) -> LossOutput:
    """CISPO: -stop_gradient(clip(r)) * A * log pi (arXiv:2506.13585 Eq. 4).

    Unlike in PPO, a clipped token still has a gradient.

    Args:
        logprobs, old_logprobs, advantages, weights: [B, T], as in `clipped_surrogate_loss`.
        clip_low, clip_high: r is clamped to [1 - clip_low, 1 + clip_high]; None does not clip that
            side.
    """
    log_ratio = policy_log_ratio(logprobs, old_logprobs, weights).detach()
    ratio = log_ratio.exp()
    clipped = _clip(ratio, clip_low, clip_high)
    masked_logprobs = torch.where(weights != 0, logprobs, 0.0)
    metrics = {
        "approx_kl": (weights * (ratio - 1 - log_ratio)).sum(),
        "clip_fraction": (weights * (clipped != ratio)).sum(),
    }
    return LossOutput((weights * -clipped * advantages * masked_logprobs).sum(), metrics)


@converts_tensors
def value_loss(
    values: Tensor, old_values: Tensor, returns: Tensor, weights: Tensor, clip: float | None = None
) -> LossOutput:
    """Returns half the critic's squared error, clipped as in PPO (docs/formulas.md 3.6).

    Each token contributes 0.5 * max((V - R)^2, (clip(V, V_old - clip, V_old + clip) - R)^2), where
    V_old is the value at sampling time.

    Args:
        values: [B, T] critic output for the state before each token; carries gradient.
        old_values: [B, T] critic output before the step's first update; no gradient.
        returns: [B, T] regression targets for the values.
        weights: [B, T] float32; 0 off the response.
        clip: the largest distance from `old_values`; None does not clip.
    """
    error = (values - returns) ** 2
    was_clipped = torch.zeros_like(error)
    if clip is not None:
        clipped = old_values + (values - old_values).clamp(-clip, clip)
        clipped_error = (clipped - returns) ** 2
        # Within the clip range, the two errors differ only by rounding.
        is_outside = (values - old_values).abs() > clip
        was_clipped = (is_outside & (clipped_error > error)).float()
        error = torch.max(error, clipped_error)
    half = torch.where(weights != 0, 0.5 * error, 0.0)
    metrics = {
        "value/loss": (weights * half).sum().detach(),
        "value/clip_fraction": (weights * was_clipped).sum().detach(),
        "value/mean": (weights * values).sum().detach(),
    }
    return LossOutput((weights * half).sum(), metrics)


@converts_tensors
def kl_estimate(logprobs: Tensor, other_logprobs: Tensor, estimator: str = "k3") -> Tensor:
    """Estimates KL(pi || other) for each token sampled from pi, in nats and with gradient.

    With d = other_logprobs - logprobs: k1 is -d, k2 is d^2 / 2, k3 is exp(d) - d - 1 with d clamped
    to [-10, 10] (docs/formulas.md 4.1; Schulman, "Approximating KL divergence"). k1 and k3
    are unbiased. As losses, k2 has the gradient of KL(pi || other) and k3 that of KL(other || pi),
    while the gradient of k1 has mean 0. k3_ratio equals k3 here; `kl_to_reference` adds its ratio.
    """
    d = other_logprobs - logprobs
    if estimator == "k1":
        return -d
    if estimator == "k2":
        return d**2 / 2
    if estimator in ("k3", "k3_ratio"):
        d = d.clamp(-10, 10)
        return d.exp() - d - 1
    raise ValueError(f"estimator must be one of {KL_ESTIMATORS}, got {estimator!r}")


@converts_tensors
def kl_to_reference(
    logprobs: Tensor,
    ref_logprobs: Tensor,
    weights: Tensor,
    estimator: str = "k3",
    old_logprobs: Tensor | None = None,
) -> Tensor:
    """Returns the weighted sum of KL(pi_theta || pi_ref) over response tokens, in nats.

    The arguments are those of `clipped_surrogate_loss` and `kl_estimate`. The estimator "k3_ratio"
    multiplies k3 by pi_theta / pi_old, with gradient (DeepSeek-V3.2, arXiv:2512.02556). It then has
    the gradient of KL(pi_theta || pi_ref), also for tokens that pi_old sampled. Without
    `old_logprobs`, pi_old is the current policy.
    """
    policy, reference = (torch.where(weights != 0, x, 0.0) for x in (logprobs, ref_logprobs))
    estimates = kl_estimate(policy, reference, estimator)
    if estimator == "k3_ratio":
        old = logprobs.detach() if old_logprobs is None else old_logprobs
        estimates = estimates * policy_log_ratio(logprobs, old, weights).exp()
    return (weights * estimates).sum()


@converts_tensors
def importance_weights(
    old_logprobs: Tensor,
    engine_logprobs: Tensor,
    mask: Mask,
    cap: float,
    low: float = 0.0,
    mode: TISMode = "token_truncate",
) -> Tensor:
    """Returns [B, T] weights that correct the log-prob mismatch between engine and trainer.

    They have no gradient. With r = pi_old / pi_sampler for each token (1 outside the mask), they
    are

    - "token_truncate": min(r, cap) (truncated importance sampling; Yao et al. 2025, "Your efficient
      RL framework secretly brings you off-policy RL training");
    - "token_mask": r, but 0 outside [low, cap] (IcePop, arXiv:2510.18855);
    - "geometric_mask": r, but 0 in responses whose geometric mean of r is outside [low, cap].

    Args:
        old_logprobs, engine_logprobs: [B, T] nats.
        mask: [B, T] bool, response tokens.
        cap: at least 1.
    """
    log_ratio = torch.where(mask, old_logprobs - engine_logprobs, 0.0).detach()
    ratio = limited = log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO).exp()
    if mode == "token_truncate":
        return ratio.clamp(max=cap)
    if mode == "geometric_mask":
        lengths = mask.sum(-1, keepdim=True).clamp(min=1)
        limited = (log_ratio.sum(-1, keepdim=True) / lengths).exp()
    return ratio * ((limited >= low) & (limited <= cap))


@converts_tensors
def engine_old_logprobs(
    logprobs: Tensor, engine_logprobs: Tensor, mask: Mask, cap: float | None
) -> Tensor:
    """Returns [B, T] old log-probs for a loss whose ratio is policy / inference engine.

    They are the engine's log-probs, and have no gradient. Where pi_theta / pi_sampler exceeds
    `cap`, they are logprobs - log(cap) instead. There the ratio of the loss is `cap`, and still has
    the gradient of log pi_theta.

    Args:
        logprobs, engine_logprobs: [B, T] nats, from the policy being trained and from the engine.
        mask: [B, T] bool, response tokens.
        cap: largest ratio, at least 1; None does not truncate.
    """
    if cap is None:
        return engine_logprobs
    floor = logprobs.detach() - math.log(cap)
    return torch.where(mask, torch.maximum(engine_logprobs, floor), engine_logprobs)


def correct_off_policy(
    batch: RolloutBatch,
    logprobs: Tensor,
    *,
    by_engine: bool,
    has_ratio: bool,
    cap: float | None,
    minimum: float = 0.0,
    mode: TISMode = "token_truncate",
) -> RolloutBatch:
    """Corrects a microbatch for the log-prob mismatch between inference engine and trainer.

    The result has the old log-probs that the loss's ratio needs, and importance weights on its
    advantages (docs/formulas.md 4.4).

    Args:
        logprobs: [B, T] the policy's current log-probs, without gradient.
        by_engine: whether the old log-probs are the engine's, and not the trainer's.
        has_ratio: whether the loss contains the ratio of the policy to the old log-probs.
        cap, minimum, mode: see `importance_weights`; a cap of None gives no weights.
    """
    engine = batch.engine_logprobs
    mask = batch.response_mask
    # If the loss uses the ratio pi_theta / pi_engine, that ratio already corrects the mismatch
    # between inference engine and trainer. No separate importance weight is then needed.
    has_weight = by_engine and has_ratio
    if has_weight and (mode == "token_truncate" or cap is None):
        return batch.replaced(old_logprobs=engine_old_logprobs(logprobs, engine, mask, cap))
    if cap is None:
        return batch
    old = logprobs if by_engine else batch.old_logprobs
    # Tokens without a log-prob from the engine get an importance weight of 1.
    if hasattr(batch, "lacks_logprobs"):
        mask = mask & (batch.lacks_logprobs == 0)
    weights = importance_weights(old, engine, mask, cap, minimum, mode)
    if has_weight:
        batch = batch.replaced(old_logprobs=engine)
        weights = weights != 0
    return batch.replaced(advantages=batch.advantages * weights)


@converts_tensors
def dpo_loss(
    chosen_log_ratio: Tensor,
    rejected_log_ratio: Tensor,
    *,
    beta: float = 0.1,
    label_smoothing: float = 0.0,
    kind: str = "sigmoid",
) -> Tensor:
    """Returns the DPO loss of each preference pair, [K].

    See arXiv:2305.18290 Eq. 7, and for IPO arXiv:2310.12036 Eq. 17.

    With h = chosen_log_ratio - rejected_log_ratio and e = label_smoothing, kind "sigmoid" is
    -(1 - e) log sigma(beta h) - e log sigma(-beta h) and kind "ipo" is (h - 1 / (2 beta))^2.

    Args:
        chosen_log_ratio, rejected_log_ratio: [K] log pi_theta - log pi_ref of a response, summed
            over its tokens, nats.
        beta: strength of the KL penalty to the reference.
        label_smoothing: probability that the labels of a pair are swapped, in [0, 0.5).
    """
    h = chosen_log_ratio - rejected_log_ratio
    if kind == "ipo":
        return (h - 1 / (2 * beta)) ** 2
    if kind == "sigmoid":
        return -(1 - label_smoothing) * logsigmoid(beta * h) - label_smoothing * logsigmoid(
            -beta * h
        )
    raise ValueError(f"kind must be sigmoid or ipo, got {kind!r}")


@converts_tensors
def policy_log_ratio(logprobs: Tensor, old_logprobs: Tensor, weights: Tensor) -> Tensor:
    """Returns log(pi_theta / pi_old), [B, T], clamped to +-20 nats and 0 on masked tokens."""
    log_ratio = torch.where(weights != 0, logprobs - old_logprobs, 0.0)
    return log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)


def _clip(ratio: Tensor, low: float | None, high: float | None) -> Tensor:
    if low is not None:
        ratio = ratio.clamp(min=1 - low)
    return ratio if high is None else ratio.clamp(max=1 + high)


def _clipped(
    log_ratio: Tensor,
    advantages: Tensor,
    weights: Tensor,
    clip_low: float | None,
    clip_high: float | None,
    dual_clip: float | None,
) -> LossOutput:
    ratio = log_ratio.exp()
    clipped = _clip(ratio, clip_low, clip_high)
    loss = -torch.min(ratio * advantages, clipped * advantages)  # [B, T]
    if dual_clip is not None:
        loss = torch.where(advantages < 0, torch.min(loss, -advantages * dual_clip), loss)
    with torch.no_grad():
        approx_kl = ratio - 1 - log_ratio  # k3 estimate of KL(pi_old || pi_theta)
        was_clipped = clipped * advantages < ratio * advantages
        metrics = {
            "approx_kl": (weights * approx_kl).sum(),
            "clip_fraction": (weights * was_clipped).sum(),
            "clip_fraction/low": (weights * (was_clipped & (advantages < 0))).sum(),
            "clip_fraction/high": (weights * (was_clipped & (advantages > 0))).sum(),
        }
    return LossOutput((weights * loss).sum(), metrics)
