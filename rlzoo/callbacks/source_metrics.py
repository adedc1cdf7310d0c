"""Computes the metrics of each data source in a mixture of data sets (docs/data.md)."""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from rlzoo.logs.scores import scored_mean
from rlzoo.types import UNVERIFIABLE, Rollouts

Metrics = dict[str, float]


def split_by_source(rollouts: Rollouts) -> dict[str, Rollouts]:
    """Splits rollouts by data source, sorted by name. Returns {} if the data has no sources."""
    indices: dict[str, list[int]] = {}
    for i, source in enumerate(rollouts.sources):
        if source is not None:
            indices.setdefault(source, []).append(i)
    return {source: rollouts.at(indices[source]) for source in sorted(indices)}


def source_metrics(rollouts: Rollouts, scores: Callable[[Rollouts], Metrics]) -> dict[str, Metrics]:
    """Returns the metrics of each data set in a mixture.

    They are the result of the function `scores` on the data set's rollouts, plus its shares of all
    responses and tokens.

    Sources without responses are left out.
    """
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
    """Flattens each data set's metrics into columns named `source/NAME/METRIC`.

    The prefix ensures that no cell of a CSV file begins with a user's text.
    """
    return {f"source/{s}/{name}": x for s, own in metrics.items() for name, x in own.items()}


def training_columns(rollouts: Rollouts, sources: Sequence[str]) -> Metrics:
    """Returns a rollout step's metric columns for each data set in a mixture.

    A data set without responses gets a response share and a token share of 0.
    """
    without = {source: {"response_share": 0.0, "token_share": 0.0} for source in sources}
    return source_columns(without | source_metrics(rollouts, training_scores))


def training_scores(rollouts: Rollouts) -> Metrics:
    scores = {"reward": mean_reward(rollouts)}
    return scores | accept_rate(rollouts) | {"length": float(rollouts.lengths.double().mean())}


def mean_reward(rollouts: Rollouts) -> float:
    """Returns the mean reward, leaving out unverifiable responses; see `scored_mean`."""
    return scored_mean(rollouts.rewards.double(), rollouts.verdicts == UNVERIFIABLE)


def mean_prompt_reward(rollouts: Rollouts, k: int) -> float:
    """Returns the mean of the per-prompt mean rewards. Each prompt has `k` responses.

    As in an accuracy, every prompt counts equally, however many of its responses have a score.
    """
    # If all responses have a score, the mean over responses equals the mean of the per-prompt
    # means, and has less rounding error.
    if not (rollouts.verdicts == UNVERIFIABLE).any():
        return mean_reward(rollouts)
    means = prompt_rewards(rollouts.rewards.view(-1, k), rollouts.verdicts.view(-1, k))
    return scored_mean(means, means.isnan())


def prompt_rewards(rewards: Tensor, verdicts: Tensor) -> Tensor:
    """Returns each prompt's mean reward over its scored responses, [P] float64.

    `rewards` and `verdicts` are [P, k]. See `scored_mean`.
    """
    means = map(scored_mean, rewards.double(), verdicts == UNVERIFIABLE, strict=True)
    return rewards.double().new_tensor([*means])


def ungraded(rollouts: Rollouts) -> Tensor:
    """Marks responses left ungraded because an environment, judge or reward server failed.

    The result is [N] bool.
    """
    failed = failed_episodes(rollouts)
    return failed if rollouts.ungraded_mask is None else failed | rollouts.ungraded_mask


def failed_episodes(rollouts: Rollouts) -> Tensor:
    """Marks the responses whose episode has failed, [N] bool."""
    flags = [episode is not None and episode.failed is not None for episode in rollouts.episodes]
    return torch.tensor(flags, dtype=torch.bool)


def grades(rollouts: Rollouts) -> Tensor:
    """Returns [N] float64 grades: 1 if a response is correct, NaN if ungraded, otherwise 0."""
    return rollouts.correct.double().masked_fill(ungraded(rollouts), math.nan)


def unscored_shares(rollouts: Rollouts) -> Metrics:
    """Returns the shares of responses that are left out of the validation scores.

    Mean rewards leave out the `unverifiable` responses, and accuracies only the `ungraded` ones.
    If there is an accuracy, the sources that do not enter it do not count in `ungraded` either.
    """
    is_ungraded = ungraded(rollouts)
    if rollouts.judged.any():
        is_ungraded = is_ungraded[rollouts.judged]
    return {
        "unverifiable": float((rollouts.verdicts == UNVERIFIABLE).double().mean()),
        "ungraded": float(is_ungraded.double().mean()),
    }


def part_means(rollouts: Rollouts) -> Metrics:
    """Returns the unweighted mean of each reward function, if the reward combines several.

    Each mean covers only the responses to which that part applies. Further scores that a reward
    function reports are averaged too, even if it is the only function.
    """
    failed = failed_episodes(rollouts)
    means = {
        name: scored_mean(x.double(), x.isnan() | failed) for name, x in rollouts.parts.items()
    }
    return {f"reward/{name}": mean for name, mean in means.items() if not math.isnan(mean)}


def accept_rate(rollouts: Rollouts) -> Metrics:
    """Returns the share of correct responses among the graded ones.

    Only responses whose reward judges correctness count. The result is empty if there are none.
    """
    rate = scored_mean(rollouts.correct.double(), ~rollouts.judged | ungraded(rollouts))
    return {} if math.isnan(rate) else {"accept_rate": rate}


def weighted_scores(metrics: Mapping[str, Metrics], weights: Mapping[str, float]) -> Metrics:
    """Averages each validation score over the data sets that have it, by their weights.

    `stderr` is the standard error of avg@k, or of the reward if no source has verdicts.
    """

    def shares(name: str) -> dict[str, float]:
        sources = [source for source in metrics if name in metrics[source]]
        if name == "ungraded":
            # The share belongs to the accuracy; see `unscored_shares`.
            sources = [source for source in sources if "pass_at_1" in metrics[source]] or sources
        with_number = [source for source in sources if not math.isnan(metrics[source][name])]
        own = {source: weights[source] for source in with_number or sources}
        return {source: weight / sum(own.values()) for source, weight in own.items()}

    names = {name for own in metrics.values() for name in own if not name.endswith("_share")}
    means = {name: sum(x * metrics[s][name] for s, x in shares(name).items()) for name in names}
    scored = shares("pass_at_1") or shares("reward")
    return means | {"stderr": math.hypot(*(x * metrics[s]["stderr"] for s, x in scored.items()))}


def describe_shares(sources: Sequence[str | None], budgets: Sequence[int]) -> str:
    """Describes the data sets' shares of responses, as in "responses: code 18%, math 82%".

    `sources` and `budgets` have one entry for each prompt.
    """
    counts = Counter[str | None]()
    for source, budget in zip(sources, budgets, strict=True):
        counts[source] += budget
    shares = sorted(f"{source} {n / max(1, sum(budgets)):.0%}" for source, n in counts.items())
    return f"responses: {', '.join(shares)}"
