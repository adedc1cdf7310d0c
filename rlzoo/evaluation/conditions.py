"""What the responses of an evaluation depend on besides their questions."""

import json
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any

from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.fingerprint import FILE, changed_keys, describe_differences
from rlzoo.errors import UserError
from rlzoo.evaluation.scores import evaluated_suites, read_columns, suite_folder
from rlzoo.logs.run_settings import read_settings, resume_files
from rlzoo.values import leaves, value_at

Conditions = Mapping[str, Any]

CONDITIONS = "_about.json"  # in the folder of a suite
REWARD = "reward_fingerprint"
GENERATION = "generation_fingerprint"  # of environment, engine and end tokens
MODEL_CONFIG = f"{FILE}config.json of the model"  # a key of that fingerprint
# Folders of rlzoo 0.3.0 have no fingerprints, only these texts with a part of their settings.
SUMMARIES = {REWARD: ("judge", "truncated"), GENERATION: ("environment",)}


def comparable(old: Conditions, new: Conditions) -> list[dict[str, Any]]:
    """Two conditions as fingerprints, with the keys that both versions of rlzoo have stored."""
    pair = [dict(old), dict(new)]
    for name, summaries in SUMMARIES.items():
        for conditions in pair:
            fingerprint = conditions.pop(name, {})
            if name in old and name in new:
                conditions |= dict.fromkeys(summaries) | fingerprint
    return pair


def describe_changes(old: Conditions, new: Conditions) -> list[str]:
    """A text for each difference between the conditions of a folder and the present ones."""
    if old.get("weights") == f"{str(new.get('weights')).partition('@')[0]}@None":
        old = {**old, "weights": new["weights"]}  # rlzoo 0.3.0 stored no commit of a hub model
    return describe_differences(*comparable(old, new))


def read_conditions(evaluation: Path, suite: str) -> dict[str, Any]:
    """The conditions of a suite with its prompt template, without the model."""
    file = suite_folder(evaluation, suite) / CONDITIONS
    conditions: dict[str, Any] = json.loads(file.read_bytes()) if file.exists() else {}
    conditions.pop("weights", None)
    conditions.get(GENERATION, {}).pop(MODEL_CONFIG, None)
    configs = filter(Path.exists, [evaluation / "config.yaml", *resume_files(evaluation)])
    templates = (value_at(read_settings(x), f"eval.{suite}.data.template") for x in configs)
    return conditions | dict(leaves(next(filter(None, templates), None), "template"))


def check_rescorable(evaluation: Path) -> None:
    """Raises a UserError if the responses of an evaluation are episodes of an agent."""
    for suite in evaluated_suites(evaluation):
        fingerprint = read_conditions(evaluation, suite).get(GENERATION, {})
        if is_agent_node({"_target_": fingerprint.get("environment._target_")}):
            raise UserError(
                f"rescore={evaluation} has episodes of an agent. Its files have the calls of the"
                " policy, but not the text that the agent returned, which a reward grades."
                " Evaluate the model again with this reward and a new run_dir."
            )


def difference_notes(suite: str, evaluations: Sequence[tuple[str, Conditions]]) -> list[str]:
    """A sentence for each setting in which the evaluations of a suite differ.

    Args:
        evaluations: the name of the variant and the conditions of each.
    """
    variants: dict[str, dict[str, None]] = {}  # by their conditions as JSON
    for name, conditions in evaluations:
        variants.setdefault(json.dumps(conditions), {})[name] = None
    names: dict[str, dict[str, dict[str, None]]] = {}  # of the variants, by key and value
    for pair in combinations(variants, 2):
        fingerprints = comparable(*map(json.loads, pair))
        for key in changed_keys(*fingerprints):
            for text, fingerprint in zip(pair, fingerprints, strict=True):
                value = json.dumps(fingerprint.get(key), ensure_ascii=False)
                names.setdefault(key, {}).setdefault(value, {}).update(variants[text])
    notes = []
    for key, by_value in names.items():
        values = "; ".join(f"{value:.80} in {', '.join(x)}" for value, x in by_value.items())
        subject = f"the content of {key.removeprefix(FILE)}" if key.startswith(FILE) else key
        notes.append(f"The evaluations of {suite} differ in {subject}: {values}.")
    return notes


def read_questions(evaluation: Path, suite: str) -> dict[str, int]:
    """A checksum of the text and the reference answer of each question, by its id."""
    folder = suite_folder(evaluation, suite)
    rows = read_columns(folder, "prompt_id", optional=("question", "answer")).to_pylist()
    return {row["prompt_id"]: zlib.crc32(json.dumps(row).encode()) for row in rows}


def question_notes(suite: str, evaluations: Sequence[Mapping[str, int]]) -> list[str]:
    """A sentence if evaluations, given by `read_questions`, differ in questions of the same id."""
    versions = Counter(id_ for id_, _ in {item for x in evaluations for item in x.items()})
    changed = sorted(id_ for id_, count in versions.items() if count > 1)
    if not changed:
        return []
    return [
        f"The evaluations of {suite} differ in the text or the reference answer of"
        f" {len(changed):,} of their questions, such as {changed[0]}."
    ]
