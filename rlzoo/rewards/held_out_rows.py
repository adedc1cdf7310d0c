"""Finds the held-out rows that a reward cannot grade, whatever the response is."""

import math
import time
from collections.abc import Iterator, Sequence
from functools import partial

from rlzoo.errors import UserError
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.declaration import declared
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.smoke_checks import made_up_table, set_text
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt
from rlzoo.types.sources import SOURCE_COLUMN

# A reward function is tried on held-out rows for at most this long.
MAX_SECONDS = 3.0
# The usual ways to give an answer.
FORMATS = (r"\boxed{{{}}}", "#### {}", "<think>So.</think><answer>{}</answer>", "{}")
WRONG_ANSWER = "1000"
# A row is compared with at most this many other rows.
NUM_CONTROLS = 4


def check_held_out_rows(
    reward: WeightedReward, rows: Sequence[Prompt], others: Sequence[Prompt], group_size: int
) -> None:
    """Raises a UserError if a held-out row makes one of the user's reward functions fail.

    Args:
        others: prompts of the same run, which show what the functions do with an ordinary row.
    """
    for own, own_rows, own_others in by_reward(reward, rows, others):
        for name in own.parts if own.on_verifier_trouble == "stop" else ():
            for row, table in unscorable_rows(own, name, own_rows, own_others, group_size):
                if table.failed[name]:
                    raise UserError(
                        f"{next(iter(table.errors.values()))} The cause is the held-out row"
                        f" {row.id!r} ({row.question!r:.60}), on which it fails for both correct"
                        " and wrong answers. Fix or remove the row, or set"
                        " reward.on_verifier_trouble=ignore to count it as wrong."
                    )


def unreadable_references(
    reward: WeightedReward, prompts: Sequence[Prompt], unscored: Sequence[Prompt], group_size: int
) -> set[str]:
    """Returns the ids of the prompts whose reference answer or tests the reward cannot read.

    A verifier reports them itself. Another function returns None for them, whatever the response.

    Args:
        unscored: those of the prompts to which no response has a score.
    """
    ids = set[str]()
    for own, own_prompts, own_unscored in by_reward(reward, prompts, unscored):
        part = own.parts[own.verdict]
        # A later function may grade a row to which the first one does not apply.
        if len(own.deciding) > 1 and not isinstance(part.function, MathReward):
            continue
        if check_prompts := declared(part.reward, "check_prompts"):
            ids |= {prompt.id for prompt in check_prompts(own_prompts)}
            continue
        found = unscorable_rows(own, own.verdict, own_unscored, own_prompts, group_size)
        ids |= {row.id for row, table in found if not table.failed[own.verdict]}
    return ids


def voted_questions(reward: WeightedReward, prompts: Sequence[Prompt]) -> set[str]:
    """Returns the ids of the prompts without an answer, which only a majority vote grades."""
    return {
        prompt.id
        for own, own_prompts, _ in by_reward(reward, prompts, ())
        if isinstance(own.parts[own.verdict].function, MajorityVote)
        for prompt in own_prompts
        if not prompt.answer.strip()
    }


def by_reward(
    reward: WeightedReward, rows: Sequence[Prompt], others: Sequence[Prompt]
) -> Iterator[tuple[WeightedReward, Sequence[Prompt], Sequence[Prompt]]]:
    """Yields each reward of a data mixture with its share of two lists of prompts."""
    if not isinstance(reward, RewardBySource):
        yield reward, rows, others
        return
    other_indices = reward.split(others)
    for source, indices in reward.split(rows).items():
        own_others = [others[i] for i in other_indices.get(source, ())]
        yield reward.rewards[source], [rows[i] for i in indices], own_others


def unscorable_rows(
    reward: WeightedReward,
    name: str,
    rows: Sequence[Prompt],
    others: Sequence[Prompt],
    group_size: int,
) -> Iterator[tuple[Prompt, ScoreTable]]:
    """Yields the rows for which a function has no score, with the table of a failed attempt.

    A function may also reject a response because of its format. So a row is at fault only if a
    format gets no score although it does for another row, and if no format earns a reward.
    """
    part = reward.parts[name]
    declaration = part.declaration
    is_costly = declaration.limits_itself or declaration.after_generation
    if is_costly or declaration.takes_environments or part.name.startswith("rlzoo."):
        return
    attempt = partial(try_row, reward, name, group_size if name in reward.grouped else 1)
    deadline = time.monotonic() + MAX_SECONDS
    for row in rows:
        if time.monotonic() > deadline:
            return
        if attempt(row, FORMATS, row.answer).column(name).isfinite().all():
            continue
        tables = {form: attempt(row, [form], row.answer) for form in FORMATS}
        if any(x.column(name).gt(0).any() or x.excluded.any() for x in tables.values()):
            continue
        for form, table in tables.items():
            has_scores = (
                bool(attempt(x, [form], WRONG_ANSWER).column(name).isfinite().all())
                for x in (row, *similar_rows(row, others))
            )
            if table.column(name).isnan().all() and not next(has_scores) and any(has_scores):
                yield row, table
                break


def try_row(
    reward: WeightedReward, name: str, size: int, row: Prompt, formats: Sequence[str], answer: str
) -> ScoreTable:
    """Scores an answer in each of the formats, in calls of `size` responses."""
    table = made_up_table([row], size * math.ceil(len(formats) / size), has_tools=False)
    table.is_training = False
    for i in range(len(table.prompts)):
        set_text(table, i, formats[i % len(formats)].format(answer))
    for start in range(0, len(table.prompts), size):
        reward.score(table, range(start, start + size), [name])
    return table


def similar_rows(row: Prompt, others: Sequence[Prompt]) -> list[Prompt]:
    """Picks a few other rows, from the same data set if there are any."""
    others = [x for x in others if x.id != row.id]
    origin = row.source, row.row.get(SOURCE_COLUMN)
    others = [x for x in others if (x.source, x.row.get(SOURCE_COLUMN)) == origin] or others
    return [*others[:: max(1, len(others) // NUM_CONTROLS)][:NUM_CONTROLS]]
