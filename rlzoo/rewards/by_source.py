"""The reward for a mixture of data sets that may each have their own reward (docs/data.md)."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.logs.scores import AGENT
from rlzoo.rewards.base import Scores
from rlzoo.rewards.calling import ScoreTable, Stage
from rlzoo.rewards.weighted import Progress, WeightedReward
from rlzoo.types import Prompt, Rollouts
from rlzoo.types.score_records import ScoreRecord
from rlzoo.types.sources import source_keys

# These attributes of a `ScoreTable` describe its responses. They are copied to the separate table
# of each reward in a data mixture.
INPUTS = (
    *("texts", "truncated", "token_ids"),
    *("messages", "transcripts", "environments", "failed_episodes"),
)


class RewardBySource(WeightedReward):
    """Scores each response of a data mixture with the reward of its data set (its source).

    Sources without their own reward share the default reward. Each reward sees only the responses
    of the sources that use it.

    This object has the parts of all these rewards. For example, the part `format` of the source
    `code` is named `code.format`.

    Args:
        default: the reward for sources that have none of their own, and for the suites of `eval=`.
        rewards: maps the name of a source to its reward.
        trains_default: whether any source of the training data uses the default reward.

    Attributes:
        rewards: maps the name of a source to its reward, and None to the default reward.
        trained: the rewards that are used in training.

    Raises:
        UserError: some rewards exclude truncated responses from training, others do not.
    """

    def __init__(
        self,
        default: WeightedReward,
        rewards: Mapping[str, WeightedReward],
        trains_default: bool = True,
    ) -> None:
        self.rewards: dict[str | None, WeightedReward] = {**rewards, None: default}  # type: ignore[dict-item]
        self.keys = source_keys(rewards)
        self.trained = [*rewards.values()]
        if trains_default:
            self.trained.append(default)
        if len({reward.truncated == "drop" for reward in self.trained}) > 1:
            raise UserError(
                "reward.truncated=drop is set for only some sources, but it applies to all"
                " responses in a rollout step. Set it for the whole run instead."
            )
        members = self.rewards.items()
        parts = {self.label(s, name): part for s, x in members for name, part in x.parts.items()}
        source, first = next(iter(members))
        super().__init__(
            parts, verdict=self.label(source, first.verdict), truncated=first.truncated
        )
        # Validation on the whole data mixture uses the default reward's limit on the share of
        # unverifiable responses.
        self.max_unverifiable = default.max_unverifiable
        self.streamed = [self.label(s, name) for s, x in members for name in x.streamed]
        self.deferred = [self.label(s, name) for s, x in members for name in x.deferred]
        self.grouped = [self.label(s, name) for s, x in members for name in x.grouped]

    def split_stages(self) -> list[list[str]]:
        """Returns an empty list of reward function names per `Stage`, for `__init__` to fill.

        The stages are not computed over all parts, because a part waits only for the verdicts of
        its own source.
        """
        return [[] for _ in Stage]

    @property
    def measures_progress(self) -> bool:
        return any(reward.measures_progress for reward in self.trained)

    def label(self, source: str | None, part: str) -> str:
        """Prefixes a reward function's name with that of its data set, as in `code.format`.

        The functions of the default reward (`source=None`) get no prefix.
        """
        key = "" if source is None else self.keys[source]
        if key and not part and key in (AGENT, "default", *self.rewards[None].parts):
            # The source's name alone would be that of another column.
            part = "reward"
        return ".".join(filter(None, (key, part))) or "default"

    def split(self, prompts: Sequence[Prompt]) -> dict[str | None, list[int]]:
        """Groups prompt indices by data set.

        Data sets without their own reward share the key None, which means the default reward.
        """
        indices: dict[str | None, list[int]] = {}
        for i, prompt in enumerate(prompts):
            indices.setdefault(prompt.source if prompt.source in self.keys else None, []).append(i)
        return indices

    def subtables(self, table: ScoreTable) -> dict[str | None, tuple[ScoreTable, list[int]]]:
        """Splits a score table by data set; returns each subtable with its rows in `table`.

        The rows are grouped by `split`.
        """
        if not table.subtables:
            for source, rows in self.split(table.prompts).items():
                prompts = [table.prompts[i] for i in rows]
                table.subtables[source] = ScoreTable(prompts, table.step, table.is_training), rows
        return table.subtables

    def connect(self, tokenizer: Any) -> None:
        for reward in self.rewards.values():
            reward.connect(tokenizer)

    def score(
        self,
        table: ScoreTable,
        indices: Sequence[int],
        names: Sequence[str],
        on_progress: Progress = lambda done: None,
    ) -> None:
        wanted = {*indices}
        num_done = 0
        for source, (subtable, rows) in self.subtables(table).items():
            reward = self.rewards[source]
            reward.run_length = self.run_length
            positions = [j for j, i in enumerate(rows) if i in wanted]
            if not positions:
                continue
            for name in INPUTS:
                values = getattr(table, name)
                setattr(subtable, name, [values[i] for i in rows] if values else [])
            own = [x for x in reward.call_order if self.label(source, x) in names]

            def report(done: int, num_before: int = num_done) -> None:
                on_progress(num_before + done)

            reward.score(subtable, positions, own, report)
            num_done += len(positions)

    def suspend(self, table: ScoreTable) -> list[ScoreRecord]:
        records: dict[int, ScoreRecord] = {}
        for source, (subtable, rows) in self.subtables(table).items():
            records |= zip(rows, self.rewards[source].suspend(subtable), strict=True)
        self.collect_problems(table)
        return [records[i] for i in range(len(table.prompts))]

    def resume(self, table: ScoreTable, records: Sequence[ScoreRecord]) -> None:
        for source, (subtable, rows) in self.subtables(table).items():
            self.rewards[source].resume(subtable, [records[i] for i in rows])

    def total(self, table: ScoreTable) -> Scores:
        rewards = torch.zeros(len(table.prompts), dtype=torch.float32)
        for source, (subtable, rows) in self.subtables(table).items():
            scores = self.rewards[source].total(subtable)
            rewards[rows] = scores.rewards
            table.verdicts[rows] = scores.verdicts
            for i, answer, texts in zip(rows, scores.answers, scores.logged_texts, strict=True):
                table.answers[i] = answer
                table.logged_texts[i] = texts
            for name, values in subtable.values.items():
                table.column(self.label(source, name))[rows] = values
        self.collect_problems(table)
        return Scores(
            rewards, table.verdicts, table.answers, dict(table.values), table.logged_texts
        )

    def weighted_sum(self, columns: Mapping[str, Tensor], count: int) -> Tensor:
        rewards = super().weighted_sum(columns, count)
        for source in self.keys:
            if (name := self.label(source, AGENT)) in columns:
                rewards += columns[name].nan_to_num(0.0)
        return rewards

    def collect_problems(self, table: ScoreTable) -> None:
        """Copies reward failures and related flags from the subtables to the full `table`."""
        for source, (subtable, rows) in self.subtables(table).items():
            for name, count in subtable.failed.items():
                table.failed[self.label(source, name)] = count
            for i, names in zip(rows, subtable.failed_parts, strict=True):
                table.failed_parts[i] = [self.label(source, name) for name in names]
            table.excluded[rows] = subtable.excluded
            table.unparsed_references += subtable.unparsed_references
            table.has_verdicts &= subtable.has_verdicts
            table.sources_without_verdicts |= subtable.sources_without_verdicts

    def close(self) -> None:
        # Abandon the running calls of all rewards before closing any reward function, because
        # several rewards may share one function.
        for reward in self.rewards.values():
            reward.calls.abandon()
        super().close()

    def reason_to_stop(self, rollouts: Rollouts) -> str | None:
        """Checks each data set's reward for a reason to stop the run, and returns the first.

        Each reward is checked separately, so that the reward of a small source cannot fail
        unnoticed among the others.
        """
        prompts = [rollouts.prompts[group] for group in rollouts.group_ids.tolist()]
        for source, rows in self.split(prompts).items():
            reward = self.rewards[source]
            failed = {x: rollouts.failed.get(self.label(source, x), 0) for x in reward.parts}
            if reason := reward.reason_to_stop(replace(rollouts.at(rows), failed=failed)):
                return reason if source is None else f"Source {source!r}: {reason}"
        return None


def trained_rewards(reward: WeightedReward) -> list[WeightedReward]:
    """Returns the rewards that are used in training.

    In a data mixture, these are the data sets' own rewards, plus the default reward if a training
    data set has none of its own. Otherwise the list holds only `reward`.
    """
    return reward.trained if isinstance(reward, RewardBySource) else [reward]


def mark_source_verdicts(rollouts: Rollouts, has_verdicts: dict[str | None, bool]) -> None:
    """Records in `rollouts` which data sets have a reward that tells correct from wrong.

    The first responses of each source decide this for all later steps.

    Args:
        has_verdicts: the decision for each source so far. New sources are added to it in place.
    """
    for prompt in rollouts.prompts:
        has_verdicts.setdefault(
            prompt.source, prompt.source not in rollouts.sources_without_verdicts
        )
    rollouts.has_verdicts = any(has_verdicts.values())
    rollouts.sources_without_verdicts = frozenset(s for s, x in has_verdicts.items() if not x)
