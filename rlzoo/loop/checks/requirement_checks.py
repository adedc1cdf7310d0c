"""Warns if a run lacks something its algorithm or sampler needs, such as correctness labels.

Hooks declare these needs with `rlzoo.learning.requirements.learns_from`. No check depends on how
well the policy answers, so a step with hard prompts causes no warning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import TYPE_CHECKING

from lightning import Callback

from rlzoo.learning.requirements import Requirement, RequirementName
from rlzoo.logs.scores import is_agent_column
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.samplers.base import Sampler

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.rollouts.data import RolloutData
    from rlzoo.types import Prompt, Rollouts

MAX_COLUMNS = 12  # A warning lists at most this many columns of the data.


class RequirementChecks:
    """Checks that the rollout steps provide what the algorithm and the sampler require.

    Each `describe_missing_` method returns the end of a sentence that begins with "NAME needs",
    followed by the fix. It returns None if the run has what is needed.
    """

    def __init__(self, algo: PolicyAlgorithm, data: RolloutData) -> None:
        self.algo = algo
        self.data = data

    def warn_of_missing(self, requirements: Iterable[Requirement], rollouts: Rollouts) -> None:
        """Warns once of each required input that the run lacks, such as correctness labels."""
        if not len(rollouts):
            return
        checks: dict[RequirementName, Callable[[Rollouts, object], str | None]] = {
            "verdicts": self.describe_missing_verdicts,
            "solutions": self.describe_missing_solutions,
            "groups": self.describe_missing_groups,
            "reward_parts": self.describe_missing_parts,
            "turn_states": self.describe_missing_states,
        }
        for requirement in requirements:
            subject = f"{type(requirement.owner).__name__} needs"
            kind = f"{subject} {requirement.name}"
            if kind in self.algo.warn_once:
                continue
            if problem := checks[requirement.name](rollouts, requirement.owner):
                advice = further_advice(requirement, rollouts.replayed)
                self.algo.warn_once(" ".join([subject, problem, *advice]), kind=kind)

    def describe_missing_verdicts(self, rollouts: Rollouts, owner: object) -> str | None:
        unjudged = sorted(filter(None, rollouts.sources_without_verdicts))
        if rollouts.has_verdicts and not unjudged:
            return None
        sources = self.data.train_prompts.sources
        has_other_sources = sources is not None and not {*sources.names} <= {*unjudged}
        reward = "the reward"
        setting = "reward.correct_above"
        if unjudged and has_other_sources:
            if isinstance(owner, Sampler):
                # If only some data sets lack correctness labels, do not warn about the sampler. It
                # counts an above-average reward as a success in those data sets (see `successes`).
                return None
            reward = f"the reward of {', '.join(unjudged)}"
            if isinstance(self.data.reward, RewardBySource):
                setting = " and ".join(f"data.sources.{x}.correct_above" for x in unjudged)
        return (
            f"to know which responses are correct, but {reward} gives only a score. Set {setting}"
            " to the threshold above which a response counts as correct."
        )

    def describe_missing_solutions(self, rollouts: Rollouts, owner: object) -> str | None:
        if any(prompt.solution for prompt in rollouts.prompts) or self.data_has_solutions:
            return None
        return (
            "worked solutions, but the training prompts have none. Set data.solution_column to the"
            f" column that has them, or use a different dataset.{list_columns(rollouts.prompts[0])}"
        )

    @cached_property
    def data_has_solutions(self) -> bool:
        """Whether any training prompt has a solution. For large data, a sample is checked."""
        prompts = self.data.answers_to_check()
        num_train = len(prompts) - len(self.data.val_prompts)
        return any(prompt.solution for prompt in prompts[:num_train])

    def describe_missing_groups(self, rollouts: Rollouts, owner: object) -> str | None:
        if not rollouts.is_first or rollouts.group_ids.bincount().max() > 1:
            return None
        return (
            "several responses per prompt to compare, but each prompt has only one. Set"
            " datamodule.responses_per_prompt to at least 2, for example 8."
        )

    def describe_missing_parts(self, rollouts: Rollouts, owner: object) -> str | None:
        weighted = {name for name, weight in self.algo.part_weights.items() if weight != 0}
        parts = weighted | {*filter(is_agent_column, rollouts.parts)}
        if not rollouts.is_first or len(parts) > 1:
            return None
        return (
            "several reward functions, but only one has a nonzero weight. List several, as in"
            " 'reward=[math,mine.short]'."
        )

    def describe_missing_states(self, rollouts: Rollouts, owner: object) -> str | None:
        states = (turn.state for turns in rollouts.turns for turn in turns or ())
        if not rollouts.is_first or any(state is not None for state in states):
            return None
        return (
            "turns that start from the same state, but no turn in this rollout step has a state."
            " Use an environment= with `reset` and `step`, or an agent= that gives its calls a"
            " state."
        )


def list_columns(prompt: Prompt) -> str:
    """Returns a sentence that lists a prompt's data set columns, or "" if there are none."""
    columns = [*prompt.row][:MAX_COLUMNS]
    return f" Columns: {', '.join(columns)}." if columns else ""


def further_advice(requirement: Requirement, is_replayed: bool) -> list[str]:
    """Returns extra advice for the warning that a run lacks a required input.

    The advice says where to apply the fix with `replay=`, and which settings turn the requirement
    off.
    """
    sentences = []
    if is_replayed:
        sentences.append("With replay=, make this change in the run that records the rollouts.")
    owner = requirement.owner
    group = "algo"
    if isinstance(owner, Callback):
        group = "sampler" if isinstance(owner, Sampler) else type(owner).__name__
    settings = [
        f"{group}.{name}={'false' if getattr(owner, name) is True else 0}"
        for name in requirement.switches
    ]
    if settings:
        sentences.append(f"Or set {' and '.join(settings)}.")
    if alternative := requirement.alternative:
        value = "true" if getattr(owner, alternative) is False else "1"
        sentences.append(
            f"Or set {group}.{alternative}={value}, which does not have this requirement."
        )
    return sentences
