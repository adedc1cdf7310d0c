"""Converts a `ScoreTable` to one `ScoreRecord` for each response, and back.

This lets the scoring of a response continue on another rank or in a later rollout step.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.failures import failure_column
from rlzoo.types.score_records import ScoreRecord
from rlzoo.utils.plain_values import plain_value


def to_records(table: ScoreTable) -> list[ScoreRecord]:
    """Returns a `ScoreRecord` for each response: its text and scores, but not its environment."""
    columns = {name: values.tolist() for name, values in table.values.items()}
    verdicts = table.verdicts.tolist()
    deciders = table.deciders.tolist()
    excluded = table.excluded.tolist()
    return [
        ScoreRecord(
            text=table.texts[i],
            messages=plain_data(table.messages[i]),
            transcript=table.transcripts[i],
            scores={name: values[i] for name, values in columns.items()},
            verdict=verdicts[i],
            decider=deciders[i],
            is_judged=prompt.source not in table.sources_without_verdicts,
            answer=table.answers[i],
            is_excluded=excluded[i],
            logged_texts=table.logged_texts[i],
        )
        for i, prompt in enumerate(table.prompts)
    ]


def load_scores(table: ScoreTable, records: Sequence[ScoreRecord], parts: Sequence[str]) -> None:
    """Copies the scores in `records` into a new `ScoreTable` for the same responses.

    Args:
        parts: the names of the reward's parts.
    """
    for name in dict.fromkeys(name for record in records for name in record.scores):
        table.values[name] = torch.tensor(
            [x.scores.get(name, math.nan) for x in records], dtype=torch.float32
        )
    for name in parts:
        if failure_column(name) in table.values:
            table.failed[name] = int(table.values[failure_column(name)].nansum())
    table.verdicts = torch.tensor([x.verdict for x in records], dtype=torch.int8)
    table.deciders = torch.tensor([x.decider for x in records], dtype=torch.float32)
    table.excluded = torch.tensor([x.is_excluded for x in records], dtype=torch.bool)
    table.answers = [x.answer for x in records]
    table.logged_texts = [x.logged_texts for x in records]
    pairs = zip(table.prompts, records, strict=True)
    table.sources_without_verdicts = {prompt.source for prompt, x in pairs if not x.is_judged}
    table.has_verdicts = not table.sources_without_verdicts


def plain_data(value: Any) -> Any:
    """Converts a value to plain types that a checkpoint can hold.

    Other objects, which a tool may return, become text.
    """
    if isinstance(value, Mapping):
        return {plain_data(key): plain_data(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(plain_data, value))
    try:
        return plain_value(value, lossless=True)
    except TypeError:
        return str(value)
