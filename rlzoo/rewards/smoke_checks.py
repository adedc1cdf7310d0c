"""Tests a reward function on made-up responses, before any real response is scored."""

import logging
import re
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.inspection import USE_PER_RESPONSE
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt

# The default numbers of responses per prompt, used if the run's group sizes are unknown.
GROUP_SIZES = (8,)

log = logging.getLogger(__name__)


def made_up_table(
    prompts: Sequence[Prompt], group_size: int, has_tools: bool, first: int = 0
) -> ScoreTable:
    """Builds a `ScoreTable` with a group of synthetic responses for each prompt.

    The responses differ in length, and some of them give the reference answer.

    Args:
        first: the number of the first group. The texts depend on the group's number, so that groups
            differ from each other.
    """
    table = ScoreTable(
        [prompt for prompt in prompts for _ in range(group_size)], is_training=True, is_made_up=True
    )
    for i, prompt in enumerate(table.prompts):
        group, k = divmod(i + first * group_size, group_size)
        is_correct = k % (group + 2) == 0 if group else k % 3 < 2
        answer = prompt.answer if is_correct else f"{1000 + group}"
        reasoning = "So it is. " * (k * (group + 1))
        if has_tools:
            table.messages[i] = []
        set_text(table, i, rf"{reasoning}\boxed{{{answer}}}")
        table.verdicts[i] = int(Verdict.RIGHT if is_correct else Verdict.WRONG)
    return table


def set_text(table: ScoreTable, i: int, text: str) -> None:
    """Stores `text` as response i of a `ScoreTable`, with one dummy token per character.

    The text stands for an answer, so its prompt opens no thought.
    """
    prompts = [*table.prompts]
    prompts[i] = replace(prompts[i], opens_think=False)
    table.prompts = prompts
    table.texts[i] = text
    table.token_ids[i] = torch.zeros(max(1, len(text)), dtype=torch.long)
    if table.messages[i] is not None:
        table.messages[i] = [{"role": "assistant", "content": text}]


def score_texts(
    reward: WeightedReward,
    name: str,
    prompt: Prompt,
    texts: Sequence[str],
    group_size: int,
    prefix: str = "",
) -> Tensor:
    """Scores made-up responses with one reward function, and returns [len(texts)] scores.

    The part is told that all of them are correct.

    Args:
        prefix: the text that a verl function gets before each response.
    """
    num_added = -len(texts) % group_size if name in reward.grouped else 0
    table = ScoreTable([prompt] * (len(texts) + num_added), is_made_up=True)
    for i, text in enumerate([*texts, *[texts[0]] * num_added]):
        set_text(table, i, text)
        table.transcripts[i] = prefix + text if prefix else None
    table.verdicts[:] = int(Verdict.RIGHT)
    reward.score_part(table, range(len(table.texts)), name, lambda done: None)
    return table.column(name)[: len(texts)]


def scores_all(reward: WeightedReward, name: str, table: ScoreTable) -> bool:
    """Scores the responses with one reward function; returns True if it failed on none."""
    reward.score(table, range(len(table.prompts)), [name])
    return not table.failed[name]


def try_part(reward: WeightedReward, name: str, table: ScoreTable) -> None:
    """Runs one reward function on made-up responses; raises a UserError if it fails on all."""
    reward.score(table, range(len(table.prompts)), [name])
    if table.failed[name] < len(table.prompts):
        return
    message = next(text for (part, _), text in table.errors.items() if part == name)
    num_prompts = len({prompt.id for prompt in table.prompts})
    if "'environments'" in message and name in reward.grouped:
        message += " To access the environment instances, add an `environments` parameter."
    declaration = reward.parts[name].declaration
    # An error such as "'list' object has no attribute 'strip'" comes from code that expects text.
    if re.search(r"'list'|not list", message):
        if declaration.takes_lists:
            message += f" {USE_PER_RESPONSE}"
        elif declaration.convention == "per_response" and declaration.reads_messages is None:
            message += " To get text instead of messages, annotate `completion: str`."
    raise UserError(
        f"{message} This happened in a startup check with {len(table.prompts)} synthetic responses"
        f" to {num_prompts} prompts, such as {table.texts[0]!r:.60}."
    )


def try_groups(
    reward: WeightedReward,
    name: str,
    prompts: Sequence[Prompt],
    group_sizes: Sequence[int],
    has_tools: bool,
) -> None:
    """Tests a reward function on two synthetic groups; warns if other group sizes break it."""
    usual, *others = group_sizes
    pair = [*{prompt.id: prompt for prompt in prompts}.values()][:2]
    if len(pair) == 1:
        pair.append(replace(pair[0], id=f"{pair[0].id}-2"))
    try_part(reward, name, made_up_table(pair, usual, has_tools))
    part = reward.parts[name]
    for size in others[:2]:
        if problem := find_size_problem(reward, name, pair, size, has_tools):
            if not scores_all(reward, name, made_up_table(pair, usual, has_tools)):
                # The reward function also fails on groups of the usual size, so the group size is
                # not the cause.
                return
            setting = f"reward.parts.{name}.by_group=true" if name else "its `by_group = True`"
            fix = (
                "Make it infer the group size from the length of its input lists."
                if part.by_group
                else (
                    f"Set {setting} so that it receives one group per call, and compare all"
                    " responses in that call. Alternatively, add a `group_ids` parameter."
                )
            )
            log.warning(
                f"The reward {part.name} {problem}. Group sizes vary in this run (because of"
                " datamodule.val_responses, the sampler, or agents that end without an answer), so"
                f" some groups will get wrong or missing scores. {fix}"
            )
            return


def find_size_problem(
    reward: WeightedReward, name: str, pair: Sequence[Prompt], size: int, has_tools: bool
) -> str | None:
    """Describes how a reward function mishandles groups of `size`; None if it does not.

    A group must get the same scores alone as in a call with another group.
    """

    def score(prompts: Sequence[Prompt], first: int = 0) -> Tensor | None:
        table = made_up_table(prompts, size, has_tools, first)
        return table.column(name) if scores_all(reward, name, table) else None

    def equal(one: Tensor, other: Tensor) -> bool:
        return torch.allclose(one, other, atol=1e-4, equal_nan=True)

    together = score(pair)
    first = score(pair[:1])
    second = score(pair[1:], first=1)
    if together is None or first is None or second is None:
        return f"fails on synthetic groups of {size} responses"
    if equal(together, torch.cat([first, second])):
        return None
    again = score(pair)
    # Report no problem if scoring the same groups again gives different scores. The reward is then
    # random, which may explain why the groups scored differently alone and together.
    if again is None or not equal(together, again):
        return None
    return (
        f"scores a synthetic group of {size} responses differently when it is batched with another"
        " group"
    )


def only_ranks(
    reward: WeightedReward, name: str, prompt: Prompt, size: int, has_tools: bool
) -> bool:
    """Returns whether a reward function's scores seem to be only ranks within a group.

    The test replaces a validation group's short, correct responses by long, wrong ones. A ranking
    keeps the group's mean, and changes the scores of the remaining responses.
    """
    shift = (size + 1) // 2
    columns = []
    for first in (0, shift):
        table = made_up_table([prompt], size, has_tools)
        table.is_training = False
        for i, k in enumerate(range(first, first + size)):
            answer = prompt.answer if k < size else 1000 + k
            set_text(table, i, rf"{'So it is. ' * k}\boxed{{{answer}}}")
            table.verdicts[i] = int(k < size)
        if not scores_all(reward, name, table):
            return False
        columns.append(table.column(name))
    before, after = columns
    has_same_mean = torch.allclose(before.mean(), after.mean(), atol=1e-5)
    return has_same_mean and not torch.allclose(before[shift:], after[: size - shift], atol=1e-5)
