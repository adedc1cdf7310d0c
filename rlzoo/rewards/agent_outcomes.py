"""What an agent adds to the reward of its episode, or gives in its place (docs/agents.md)."""

from collections.abc import Sequence
from typing import NamedTuple

import torch

from rlzoo.logs.scores import AGENT
from rlzoo.rewards.base import Verdict, is_correct, is_graded
from rlzoo.rewards.calling import ScoreTable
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
        reward = torch.tensor(outcome.reward)
        table.deciders[i] = BY_AGENT
        table.verdicts[i] = int(not outcome.is_aborted and bool(is_correct(reward, correct_above)))
        if correct_above is None and not (outcome.is_aborted or is_graded(reward)):
            table.has_verdicts = False
            table.sources_without_verdicts.add(table.prompts[i].source)
    deciders = table.deciders.tolist()
    return [i for i in indices if deciders[i] != BY_AGENT]


def lower_aborted(rollouts: Rollouts) -> None:
    """Gives each aborted episode the lowest reward among the rollouts. Otherwise a policy whose
    rewards are negative would learn to crash its agent."""
    aborted = [episode is not None and episode.is_aborted for episode in rollouts.episodes]
    scored = rollouts.rewards[rollouts.verdicts != Verdict.UNVERIFIABLE]
    if any(aborted) and len(scored):
        rollouts.rewards = rollouts.rewards.masked_fill(torch.tensor(aborted), float(scored.min()))
