"""Scores whole groups with the reward functions that compare a prompt's responses.

A function that is not known to score each response alone is treated as one of them, unless it takes
`environments`.

Scoring has three stages:

    while generating     each rank scores its responses with the other parts (`StreamingScorer`)
    exchange             every rank gets all responses, each with its `ScoreRecord`
    `score_groups`       each rank scores some whole groups, and the ranks exchange the scores

Pilots, further rounds and stored responses can change a group after it was scored. The group is
then scored again, but only by the parts that compare responses.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import torch

from rlzoo.learning.microbatching import balance
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.rewards.base import Scores, Verdict
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.streaming import increments
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Rollouts
from rlzoo.types.score_records import ScoreRecord
from rlzoo.utils.ranks import all_gather, sharing_errors, world


class Member(NamedTuple):
    """One response of a group: the `Rollouts` that hold it, its index there, and its scores."""

    rollouts: Rollouts
    row: int
    record: ScoreRecord

    @property
    def has_failed_episode(self) -> bool:
        """Whether the response's environment failed. Such a response has no reward."""
        if self.record.group_size > 0:
            return self.record.has_failed_episode
        # Before the group is scored, UNVERIFIABLE can only mean that the response's episode failed.
        return bool(self.rollouts.verdicts[self.row] == Verdict.UNVERIFIABLE)


class RankScores(NamedTuple):
    """The scores that one rank has computed for the N responses of its groups."""

    scores: Scores
    # For each of the N responses, whether it is excluded from training through no fault of the
    # policy, for example after a reward service outage; see `Rollouts.ungraded_mask`.
    ungraded: list[bool]
    # [N] the names of the reward functions that failed on each response.
    failed_parts: list[tuple[str, ...]]
    sources_without_verdicts: set[str | None]
    unparsed_references: list[str]


def score_groups(
    reward: WeightedReward,
    pieces: Sequence[Rollouts],
    stream: str,
    ledger: Ledger,
    bars: ProgressBars,
) -> list[str]:
    """Scores, in place, each group that is new or has changed size since it was last scored.

    All ranks must call it.

    Args:
        pieces: several `Rollouts`, in which all responses to the same prompt form a group. Only
            groups with a response in the last piece are scored. Responses without a `ScoreRecord`,
            such as those from a rollout file, keep their reward and are in no group.

    Returns:
        The prompt id of each response whose reference answer cannot be parsed.
    """
    groups = [group for group in find_groups(pieces) if has_changed(group)]
    rank, num_ranks = world()
    shares = [sorted(indices) for indices in balance([*map(len, groups)], num_ranks)]
    rank_groups = [[groups[i] for i in indices] for indices in shares]
    unparsed_references = list[str]()
    if groups:
        members = [member for group in rank_groups[rank] for member in group]
        step = max(piece.policy_version for piece in pieces)
        with sharing_errors(), ledger.phase(f"verifying/{stream}"):
            with bars.phase("verifying", len(members), "responses") as advance:
                result = score_members(reward, members, step, stream != "val", increments(advance))
        with ledger.phase(f"gathering/{stream}"):
            results: list[RankScores] = all_gather(result)
        for scored_groups, result in zip(rank_groups, results, strict=True):
            write_scores(pieces, scored_groups, result)
            unparsed_references += result.unparsed_references
        if num_repeated := sum(x.record.group_size > 0 for group in groups for x in group):
            ledger.counts["rescored_responses"] += num_repeated
    for piece in pieces:
        count_failures(piece, reward.grouped)
    return unparsed_references


def score_rank_groups(
    reward: WeightedReward, rollouts: Rollouts, left_out: Collection[str]
) -> list[str]:
    """Scores this rank's groups like `score_groups`, but without contacting other ranks.

    Each group must be whole on this rank.

    Args:
        left_out: ids of prompts to skip. Their groups get further responses, and are scored
            afterwards.
    """
    ids = dict.fromkeys(rollouts.prompts[i].id for i in rollouts.group_ids.tolist())
    pairs = zip(ids, find_groups([rollouts]), strict=True)
    groups = [group for prompt_id, group in pairs if prompt_id not in left_out]
    members = [member for group in groups for member in group]
    result = score_members(reward, members, rollouts.policy_version, True, lambda done: None)
    write_scores([rollouts], groups, result)
    return result.unparsed_references


def find_groups(pieces: Sequence[Rollouts]) -> list[list[Member]]:
    """Collects the responses of several `Rollouts` objects into one group per prompt.

    Only the prompts of the last piece get a group.

    Within a group, the responses keep the order of `pieces`.
    """
    last = pieces[-1]
    groups: dict[str, list[Member]] = {last.prompts[i].id: [] for i in last.group_ids.tolist()}
    for piece in pieces:
        for row, i in enumerate(piece.group_ids.tolist()):
            record = piece.score_records[row]
            if record is not None and piece.prompts[i].id in groups:
                groups[piece.prompts[i].id].append(Member(piece, row, record))
    return [*groups.values()]


def has_changed(group: Sequence[Member]) -> bool:
    return any(member.record.group_size != len(group) for member in group)


def score_members(
    reward: WeightedReward,
    members: Sequence[Member],
    step: int,
    is_training: bool,
    on_progress: Callable[[int], None],
) -> RankScores:
    """Runs the reward functions that compare responses, and computes the total rewards.

    `members` must consist of whole groups.
    """
    # A rank may have no group to score, for example if there are more ranks than groups.
    if not members:
        empty = torch.zeros(0, dtype=torch.float32)
        return RankScores(Scores(empty, empty.char()), [], [], set(), [])
    prompts = [x.rollouts.prompts[int(x.rollouts.group_ids[x.row])] for x in members]
    table = ScoreTable(prompts, step, is_training)
    table.texts = [x.record.text for x in members]
    table.messages = [x.record.messages for x in members]
    table.transcripts = [x.record.transcript for x in members]
    table.truncated = [bool(x.rollouts.truncated[x.row]) for x in members]
    table.token_ids = [x.rollouts.responses[x.row] for x in members]
    table.failed_episodes = [x.has_failed_episode for x in members]
    reward.resume(table, [x.record for x in members])
    reward.score(table, range(len(members)), reward.grouped, on_progress)
    scores = reward.total(table)
    return RankScores(
        scores,
        table.excluded.tolist(),
        [tuple(names) for names in table.failed_parts],
        table.sources_without_verdicts,
        table.unparsed_references,
    )


def write_scores(
    pieces: Sequence[Rollouts], groups: Sequence[Sequence[Member]], result: RankScores
) -> None:
    """Writes the scores that one rank has computed for `groups` back into their `Rollouts`."""
    members = [member for group in groups for member in group]
    sizes = [len(group) for group in groups for _ in group]
    scores = result.scores
    for piece in pieces:
        positions = [j for j, member in enumerate(members) if member.rollouts is piece]
        if not positions:
            continue
        rows = [members[j].row for j in positions]
        records = [*piece.score_records]
        answers = [*piece.answers]
        logged_texts = [*piece.logged_texts]
        failed_rows = []
        for j, row in zip(positions, rows, strict=True):
            record = members[j].record._replace(has_failed_episode=members[j].has_failed_episode)
            if record.has_failed_episode:
                failed_rows.append(row)
            records[row] = record._replace(group_size=sizes[j], failed_parts=result.failed_parts[j])
            answers[row] = scores.answers[j]
            logged_texts[row] = scores.logged_texts[j]
        piece.score_records = records
        piece.answers = answers
        piece.logged_texts = logged_texts
        piece.rewards[rows] = scores.rewards[positions]
        piece.verdicts[rows] = scores.verdicts[positions]
        piece.rewards[failed_rows] = 0.0
        piece.verdicts[failed_rows] = int(Verdict.UNVERIFIABLE)
        write_ungraded(piece, rows, [result.ungraded[j] for j in positions])
        columns = dict(piece.parts)
        for name in dict.fromkeys([*columns, *scores.parts]):
            unscored = torch.full((len(piece),), torch.nan, dtype=torch.float32)
            column = columns.setdefault(name, unscored)
            column[rows] = scores.parts[name][positions] if name in scores.parts else torch.nan
        piece.parts = columns
        if piece is pieces[-1]:
            piece.has_verdicts &= not result.sources_without_verdicts
            piece.sources_without_verdicts |= result.sources_without_verdicts


def write_ungraded(rollouts: Rollouts, rows: list[int], flags: list[bool]) -> None:
    """Sets `ungraded_mask` to `flags` for the responses in `rows`."""
    mask = rollouts.ungraded_mask
    if mask is None:
        mask = torch.zeros(len(rollouts), dtype=torch.bool)
    mask[rows] = torch.tensor(flags)
    rollouts.ungraded_mask = mask if mask.any() else None


def count_failures(rollouts: Rollouts, names: Sequence[str]) -> None:
    """Updates `rollouts.failed` with the failure count of each reward function in `names`.

    The counts come from the latest scoring.
    """
    records = [record for record in rollouts.score_records if record is not None]
    if records:
        others = {name: count for name, count in rollouts.failed.items() if name not in names}
        rollouts.failed = others | Counter(name for x in records for name in x.failed_parts)
