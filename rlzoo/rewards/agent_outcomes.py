"""What an agent adds to the reward of its episode, or gives in its place (docs/agents.md)."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from rlzoo.logs.scores import AGENT, is_agent_column
from rlzoo.rewards.base import Verdict, is_correct, is_graded
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.failures import worst_score
from rlzoo.types import Rollouts

BY_AGENT = -1.0  # in `ScoreTable.deciders`: no part scores the response


class AgentOutcome(NamedTuple):
    """How an agent has ended; the table has it in place of the instance of an environment."""

    reward: float
    scores_text: bool = False  # whether the parts score its answer, and `reward` is added to theirs
    is_aborted: bool = False  # see `Episode.is_aborted`


def write_outcomes(
    table: ScoreTable, indices: Sequence[int], correct_above: float | None
) -> list[int]:
    """Writes the rewards that agents gave into the table; the responses that parts must score."""
    for i in indices:
        outcome = table.environments[i]
        if not isinstance(outcome, AgentOutcome) or outcome == AgentOutcome(0.0, scores_text=True):
            continue
        table.column(AGENT)[i] = outcome.reward
        if outcome.scores_text:
            continue
        reward = torch.tensor(outcome.reward, dtype=torch.float32)
        table.deciders[i] = BY_AGENT
        table.verdicts[i] = int(not outcome.is_aborted and bool(is_correct(reward, correct_above)))
        if correct_above is None and not (outcome.is_aborted or is_graded(reward)):
            table.has_verdicts = False
            table.sources_without_verdicts.add(table.prompts[i].source)
    deciders = table.deciders.tolist()
    return [i for i in indices if deciders[i] != BY_AGENT]


def lower_aborted(rollouts: Rollouts) -> None:
    """Makes each aborted episode of an agent or a game wrong, and gives it the lowest reward among
    the rollouts, at most 0. Otherwise a policy whose rewards are negative would learn to crash its
    agent, or to be cut off before its moves cost anything."""
    is_scored = rollouts.verdicts != Verdict.UNVERIFIABLE
    aborted = aborted_mask(rollouts) & is_scored
    if aborted.any():
        lowest = min(float(rollouts.rewards[is_scored].min()), 0.0)
        rollouts.rewards = rollouts.rewards.masked_fill(aborted, lowest)
        rollouts.verdicts = rollouts.verdicts.masked_fill(aborted, int(Verdict.WRONG))


def aborted_mask(rollouts: Rollouts) -> Tensor:
    """[N] bool; see `Episode.is_aborted`."""
    flags = [episode is not None and episode.is_aborted for episode in rollouts.episodes]
    return torch.tensor(flags, dtype=torch.bool)


def reward_without_agent(rollouts: Rollouts) -> Tensor:
    """[N] what the parts have added to the agent's own rewards; NaN for an aborted episode."""
    rewards = rollouts.rewards - rollouts.parts[AGENT].nan_to_num(0.0)
    return rewards.masked_fill(aborted_mask(rollouts), torch.nan)


def comparable_scores(
    rollouts: Rollouts, scores: Mapping[str, Tensor], weights: Mapping[str, float]
) -> dict[str, Tensor]:
    """The [N] scores of episodes for an algorithm that compares each part by itself.

    As in the sum, a reward that the agent has not given is 0, and so are the parts that it has
    replaced. An aborted episode has the worst score of every part. The agent's column is left out
    if it gave no other episode a reward.

    Args:
        scores: [N] for each part that counts, and for the agent; at least one.
        weights: of the reward's parts; 1 if missing.
    """
    columns = restore_only_column(rollouts.rewards, scores, weights)
    aborted = aborted_mask(rollouts)
    agent_columns = [name for name in columns if is_agent_column(name) and name not in weights]
    is_by_agent = torch.ones_like(aborted)
    for name in columns.keys() - agent_columns:
        is_by_agent &= columns[name].isnan()
    comparable = {}
    for name, column in columns.items():
        is_zero = column.isnan() if name in agent_columns else is_by_agent
        values = column.masked_fill(is_zero, 0.0)
        if name in agent_columns and not values[~aborted].any():
            continue
        comparable[name] = values.masked_fill(aborted, worst_score(values, weights.get(name, 1.0)))
    return comparable


def restore_only_column(
    rewards: Tensor, scores: Mapping[str, Tensor], weights: Mapping[str, float]
) -> dict[str, Tensor]:
    """The [N] scores, also of responses that have only their reward. `WeightedReward.total` leaves
    out a column that is the whole reward, and it does so for each rank and round separately."""
    is_single_part = len(weights) == 1 and all(weights.values())
    name = next(iter(weights)) if is_single_part else AGENT
    has_no_score = torch.stack([*scores.values()]).isnan().all(0)
    column = scores.get(name, torch.full_like(rewards, torch.nan))
    return {**scores, name: column.where(~has_no_score, rewards / weights.get(name, 1.0))}
