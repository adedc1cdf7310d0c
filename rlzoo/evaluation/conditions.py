"""Reads and compares the settings under which an evaluation's responses were generated.

The conditions are everything that the responses depend on besides their questions, such as the
model, the sampling settings and the reward.
"""

import json
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any

from rlzoo.config.environment_class import is_agent_node
from rlzoo.errors import UserError
from rlzoo.evaluation.scores import evaluated_suites, read_columns, suite_folder
from rlzoo.logs.run_settings import read_settings, resume_files
from rlzoo.migration.evaluations import migrated_conditions, used_shared_limit
from rlzoo.records.comparison import Difference, compare
from rlzoo.records.effects import ALLOW, Caller
from rlzoo.records.record import Record
from rlzoo.utils.input_limits import load_json_file
from rlzoo.utils.plain_values import value_at

Conditions = Mapping[str, Any]

# The name of a file in each benchmark's folder. It stores the settings that the responses depend
# on, such as model, sampling and reward.
CONDITIONS = "_about.json"
# The key in `_about.json` under which the reward's settings are stored. Rescoring replaces this
# entry.
REWARD = "reward_record"
# The key in `_about.json` for the generation settings: model, engine, environment and end tokens.
GENERATION = "generation_record"
# The key in `_about.json` for the directory, seed and rollout step of the run that trained the
# model. The responses do not depend on them, so they are not compared.
TRAINING = "training"


def as_record(conditions: Conditions) -> Record:
    """Converts a benchmark's stored settings to a `Record`, the format for comparing them."""
    settings = migrated_conditions(conditions)
    settings.pop(TRAINING, None)
    parts = [Record.from_dict(settings.pop(name, {})) for name in (REWARD, GENERATION)]
    reward, generation = parts
    versions = {part.version for part in parts if part.settings}
    return Record(
        settings=settings | reward.settings | generation.settings,
        effects=reward.effects | generation.effects,
        implied=reward.implied + generation.implied,
        digests=reward.digests | generation.digests,
        version=versions.pop() if len(versions) == 1 and generation.settings else "",
        schema=min(reward.schema, generation.schema),
    )


def changed_conditions(old: Conditions, new: Conditions) -> list[Difference]:
    """Returns the differences between two evaluations' settings that can affect the results."""
    differences = compare(as_record(old), as_record(new))
    return [x for x in differences if x.action(Caller.EVALUATION) is not ALLOW]


def read_conditions(evaluation: Path, suite: str) -> dict[str, Any]:
    """Reads the settings stored with a benchmark's responses, and adds its prompt template."""
    file = suite_folder(evaluation, suite) / CONDITIONS
    conditions: dict[str, Any] = load_json_file(file) if file.exists() else {}
    templates = stored_values(evaluation, f"eval.{suite}.data.template")
    return conditions | {"template": templates[0]} if templates else conditions


def stored_values(evaluation: Path, key: str) -> list[Any]:
    """Returns every non-empty value that a setting had when an evaluation was started."""
    return [value for start in stored_starts(evaluation) if (value := value_at(start, key))]


def stored_starts(evaluation: Path) -> list[dict[str, Any]]:
    """Returns the settings of each start of an evaluation. Resumes count as starts."""
    files = [evaluation / "config.yaml", *resume_files(evaluation)]
    return [read_settings(file) for file in files if file.exists()]


def has_shared_limit(evaluation: Path) -> bool:
    """Returns whether a stored evaluation ran with the setting `shared_limit`.

    That setting limits all responses of a benchmark to the context that its longest question
    leaves.
    """
    file = evaluation / "config.yaml"
    return file.exists() and used_shared_limit(read_settings(file))


def check_rescorable(evaluation: Path) -> None:
    """Raises a UserError if an evaluation cannot be rescored because it ran an agent program."""
    for suite in evaluated_suites(evaluation):
        environment = as_record(read_conditions(evaluation, suite)).settings.get("environment")
        if isinstance(environment, Mapping) and is_agent_node(environment):
            raise UserError(
                f"rescore={evaluation} contains agent episodes. Its files store the policy's "
                "calls, but not the agent's return value, which the reward needs. Evaluate the "
                "model again with this reward and a new run_dir."
            )


def difference_notes(suite: str, evaluations: Sequence[tuple[str, Conditions]]) -> list[str]:
    """Returns a sentence for each setting in which the evaluations of a benchmark differ.

    The model and settings that cannot affect the results are left out.

    Args:
        evaluations: for each evaluation, the name of its variant and its conditions.
    """
    # Maps each distinct set of evaluation settings, as JSON, to the names of the variants that used
    # it.
    variants: dict[str, dict[str, None]] = {}
    for name, conditions in evaluations:
        variants.setdefault(json.dumps(conditions), {})[name] = None
    # A nested dict for the settings that differ between evaluations: setting -> value -> names of
    # the variants with that value.
    names: dict[str, dict[str, dict[str, None]]] = {}
    for pair in combinations(variants, 2):
        for difference in changed_conditions(*map(json.loads, pair)):
            key = difference.key
            # Differences in the model are not reported, since the compared variants are expected to
            # have different models.
            if key.startswith("model."):
                continue
            by_value = names.setdefault(
                f"the content of {key}" if difference.is_digest else key, {}
            )
            for text, value in zip(pair, (difference.old, difference.new), strict=True):
                shown = json.dumps(value, ensure_ascii=False)
                by_value.setdefault(shown, {}).update(variants[text])
    notes = []
    for subject, by_value in names.items():
        values = "; ".join(f"{value:.80} in {', '.join(x)}" for value, x in by_value.items())
        notes.append(f"The evaluations of {suite} differ in {subject}: {values}.")
    return notes


def read_questions(evaluation: Path, suite: str) -> dict[str, int]:
    """Maps each question's id to a checksum of its text and reference answer."""
    folder = suite_folder(evaluation, suite)
    rows = read_columns(folder, "prompt_id", optional=("question", "answer")).to_pylist()
    return {row["prompt_id"]: zlib.crc32(json.dumps(row).encode()) for row in rows}


def question_notes(suite: str, evaluations: Sequence[Mapping[str, int]]) -> list[str]:
    """Returns a note if the same question id has different content in different evaluations.

    Each item of `evaluations` is a result of `read_questions`.
    """
    versions = Counter(id_ for id_, _ in {item for x in evaluations for item in x.items()})
    changed = sorted(id_ for id_, count in versions.items() if count > 1)
    if not changed:
        return []
    return [
        f"The evaluations of {suite} differ in the text or the reference answer of"
        f" {len(changed):,} of their questions, such as {changed[0]}."
    ]
