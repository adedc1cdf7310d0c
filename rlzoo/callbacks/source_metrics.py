"""The metrics of each source of a mixture (docs/data.md)."""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from rlzoo.logs.scores import scored_mean
from rlzoo.types import UNVERIFIABLE, Rollouts

Metrics = dict[str, float]


def split_by_source(rollouts: Rollouts) -> dict[str, Rollouts]:
    """The rollouts of each source, by sorted name; empty if the data has no sources."""
    indices: dict[str, list[int]] = {}
    for i, source in enumerate(rollouts.sources):
        if source is not None:
            indices.setdefault(source, []).append(i)
    return {source: rollouts.at(indices[source]) for source in sorted(indices)}


def source_metrics(rollouts: Rollouts, scores: Callable[[Rollouts], Metrics]) -> dict[str, Metrics]:
    """The scores of each source that has responses, with its shares of responses and tokens."""
    num_tokens = max(1, int(rollouts.lengths.sum()))
    return {
        source: scores(own)
        | {
            "response_share": len(own) / len(rollouts),
            "token_share": int(own.lengths.sum()) / num_tokens,
        }
        for source, own in split_by_source(rollouts).items()
    }


def source_columns(metrics: Mapping[str, Metrics]) -> Metrics:
    """The columns `source/NAME/METRIC`. No cell of a CSV file thus begins with a user's text."""
    return {f"source/{s}/{name}": x for s, own in metrics.items() for name, x in own.items()}


def training_columns(rollouts: Rollouts, sources: Sequence[str]) -> Metrics:
    """The columns of a rollout step; those of `sources` without a response have shares of 0."""
    without = {source: {"response_share": 0.0, "token_share": 0.0} for source in sources}
    return source_columns(without | source_metrics(rollouts, training_scores))


def training_scores(rollouts: Rollouts) -> Metrics:
    scores = {"reward": mean_reward(rollouts)}
    return scores | accept_rate(rollouts) | {"length": float(rollouts.lengths.double().mean())}


def mean_reward(rollouts: Rollouts) -> float:
    """See `scored_mean`."""
    return scored_mean(rollouts.rewards.double(), rollouts.verdicts == UNVERIFIABLE)


def mean_prompt_reward(rollouts: Rollouts, k: int) -> float:
    """The mean reward of `k` responses to each prompt. Prompts count equally, as in an accuracy,
    however many of their responses have a score."""
    if not (rollouts.verdicts == UNVERIFIABLE).any():  # one mean has fewer rounding errors
        return mean_reward(rollouts)
    means = prompt_rewards(rollouts.rewards.view(-1, k), rollouts.verdicts.view(-1, k))
    return scored_mean(means, means.isnan())


def prompt_rewards(rewards: Tensor, verdicts: Tensor) -> Tensor:
    """[P] float64, the `scored_mean` of each prompt, from rewards and verdicts [P, k]."""
    means = map(scored_mean, rewards.double(), verdicts == UNVERIFIABLE)
    return rewards.double().new_tensor([*means])


def ungraded(rollouts: Rollouts) -> Tensor:
    """[N] bool, the responses that are unverifiable because an environment, a judge or the server
    of a reward has failed."""
    failed = failed_episodes(rollouts)
    return failed if rollouts.ungraded_mask is None else failed | rollouts.ungraded_mask


def failed_episodes(rollouts: Rollouts) -> Tensor:
    """[N] bool."""
    flags = [episode is not None and episode.failed is not None for episode in rollouts.episodes]
    return torch.tensor(flags, dtype=torch.bool)


def grades(rollouts: Rollouts) -> Tensor:
    """[N] float64: 1 for a correct response, NaN for an ungraded one, and 0 for the others."""
    return rollouts.correct.double().masked_fill(ungraded(rollouts), math.nan)


def unscored_shares(rollouts: Rollouts) -> Metrics:
    """The shares of the responses that mean rewards leave out, and that accuracies do."""
    return {
        "unverifiable": float((rollouts.verdicts == UNVERIFIABLE).double().mean()),
        "ungraded": float(ungraded(rollouts).double().mean()),
    }


def part_means(rollouts: Rollouts) -> Metrics:
    """The unweighted mean of each part of the reward where it applies, if there are several."""
    failed = failed_episodes(rollouts)
    means = {
        name: scored_mean(x.double(), x.isnan() | failed) for name, x in rollouts.parts.items()
    }
    return {f"reward/{name}": mean for name, mean in means.items() if not math.isnan(mean)}


def accept_rate(rollouts: Rollouts) -> Metrics:
    """The share of correct responses among the graded ones with a verdict, if there are any."""
    rate = scored_mean(rollouts.correct.double(), ~rollouts.judged | ungraded(rollouts))
    return {} if math.isnan(rate) else {"accept_rate": rate}


def weighted_scores(metrics: Mapping[str, Metrics], weights: Mapping[str, float]) -> Metrics:
    """The weighted mean of each validation score, over the sources that have it.

    `stderr` is that of avg@k, or of the reward if no source has verdicts.
    """

    def shares(name: str) -> dict[str, float]:
        own = {source: weights[source] for source in metrics if name in metrics[source]}
        return {source: weight / sum(own.values()) for source, weight in own.items()}

    names = {name for own in metrics.values() for name in own if not name.endswith("_share")}
    means = {name: sum(x * metrics[s][name] for s, x in shares(name).items()) for name in names}
    scored = shares("pass_at_1") or shares("reward")
    return means | {"stderr": math.hypot(*(x * metrics[s]["stderr"] for s, x in scored.items()))}


def describe_shares(sources: Sequence[str | None], budgets: Sequence[int]) -> str:
    """Such as "responses: math 82%, code 18%", from the source and the budget of each prompt."""
    counts = Counter[str | None]()
    for source, budget in zip(sources, budgets, strict=True):
        counts[source] += budget
    shares = sorted(f"{source} {n / max(1, sum(budgets)):.0%}" for source, n in counts.items())
    return f"responses: {', '.join(shares)}"
