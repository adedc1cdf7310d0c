"""Converts what an evaluation has stored, and supplies what its earlier formats lack."""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rlzoo.migration.records import migrated_record
from rlzoo.migration.settings import class_name, node_at

# The text that earlier formats stored in a data row in place of an image.
IMAGE_PLACEHOLDER = "<image>"


def migrated_conditions(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a converted copy of the conditions that an evaluation stores with its responses.

    rlzoo 0.4.0 and earlier identified the weights in a way that can't be compared with today's.
    Their conditions get another `format`, so that no new responses are added to theirs.
    """
    records = {key: migrated_record(x) for key, x in stored.items() if key.endswith("_record")}
    return {**stored, **records, "format": 1 if "weights" in stored else 2}


def used_shared_limit(settings: Mapping[str, Any]) -> bool:
    """Returns an evaluation's `shared_limit`. Those that predate the setting behaved as if true."""
    return settings.get("shared_limit") is not False


def has_only_tasks(starts: Iterable[Mapping[str, Any]], suite: str) -> bool:
    """Returns whether reasoning-gym generated all questions of a benchmark.

    Response files that predate the column `grader` don't say which questions are tasks.

    Args:
        starts: the settings of each start of the evaluation.
    """
    nodes = (node_at(settings, f"eval.{suite}.data") or {} for settings in starts)
    return {class_name(node) for node in nodes if node.get("_target_")} == {"ReasoningGymPrompts"}


def unlisted_questions(answered: Iterable[str], has_figures: bool) -> list[str]:
    """Returns the question ids of a benchmark that has no list of them, or [] if they are unknown.

    rlzoo 0.8.0 and earlier may have written no list. Their figures show that a benchmark finished.
    """
    return [*answered] if has_figures else []


def unrecorded_end_tokens(ended: Iterable[Any]) -> set[int]:
    """Infers the end tokens of an evaluation that predates their record.

    Args:
        ended: the token ids of each answer that neither a limit nor a stop string has ended.
    """
    return {int(answer[-1]) for answer in ended if len(answer)}


def columns_in_earlier_form(
    stored: Mapping[str, Any], row: Mapping[str, Any], has_images: bool
) -> Collection[str]:
    """Returns the columns of a stored data row that match `row` as an earlier format wrote it.

    rlzoo 0.8.0 and earlier stored NumPy's values as text, and placeholders in place of images.
    """
    as_text = json.loads(json.dumps(dict(row), default=str, skipkeys=True))
    texts = {name: json.dumps(value, sort_keys=True) for name, value in stored.items()}
    return {
        name
        for name, text in texts.items()
        if text == json.dumps(as_text.get(name), sort_keys=True)
        or (has_images and IMAGE_PLACEHOLDER in text)
    }


def possible_weights(evaluation: Path, settings: Mapping[str, Any]) -> Sequence[Path]:
    """Returns where the weights may be, for an evaluation that has no record of their run.

    rlzoo 0.8.0 and earlier stored only the model's path. It may be relative to an unknown
    directory, so those above the evaluation come first, and then the working directory.
    """
    model = settings.get("model") or {}
    weights = model.get("init_from") or model.get("path")
    folders = [*evaluation.resolve().parents, *evaluation.absolute().parents, Path.cwd()]
    return [folder / weights for folder in folders] if weights else []
