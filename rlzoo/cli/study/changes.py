"""Detects a study's outdated runs: their settings, data or code have since changed."""

import functools
import itertools
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rlzoo.cli.study.settings import RUN_DIR, is_branch, variant_settings
from rlzoo.cli.study.variants import Job, Variant
from rlzoo.config.assembly.resumed import SAMPLER_CLASS
from rlzoo.declarations import Effect
from rlzoo.errors import UserError, first_line
from rlzoo.evaluation.report.comparison.results import Labels, Result
from rlzoo.launch.run_dir import locate_checkpoint
from rlzoo.logs.run_settings import START_KEYS, read_settings, resume_files
from rlzoo.logs.status import has_ended
from rlzoo.logs.warning_files import LoggedWarning
from rlzoo.migration.defaults import is_changed_default
from rlzoo.migration.records import NOT_COMPARABLE, migrated_fingerprint
from rlzoo.models.weight_digests import weight_digests
from rlzoo.records.comparison import Difference, compare, summary, with_action
from rlzoo.records.digests import short_digest
from rlzoo.records.effects import REFUSE, WARN, Caller
from rlzoo.records.record import Record, keys_of_outputs, make_record
from rlzoo.utils.atomic_files import write_json

# The suffix of the file that records a run's settings, data and code. The file lies next to the run
# directory.
FINGERPRINT = ".fingerprint.json"
# `--changed rerun` moves outdated runs into this folder, beside the run directories.
REPLACED = "replaced"
# This key of a fingerprint counts the run's resumes, up to the last start by the study.
NUM_RESUMES = "num_resumes"
# This key of a fingerprint holds the result of `input_digests`.
INPUTS = "inputs"
# The kind of the warning about a row of results.csv whose variant has changed.
OUTDATED_ROW = "outdated row"


def variant_record(variant: Variant, seed: int = 0) -> Record:
    """Returns a snapshot of a variant's current settings, data and code.

    Raises:
        UserError: the variant's overrides are invalid.
    """
    settings = {"environment": None} | variant_settings(variant, seed=seed)
    return make_record(settings, Caller.STORED_RESULT, run_dir=RUN_DIR)


def input_digests(job: Job, common: Record, run_dir: Path) -> dict[str, Any]:
    """Hashes the files that a run names with `${seed}`, and the weights that it branches from.

    Args:
        common: the variant's record, which is that of seed 0.
    """
    record = variant_record(job.variant, job.seed) if job.seed else common
    digests = {name: x for name, x in record.digests.items() if name not in common.digests}
    if is_branch(record.settings):
        name = str(record.settings["ckpt_path"])
        checkpoint = locate_checkpoint(name, run_dir)
        if checkpoint.exists() and (weights := weight_digests(str(checkpoint))):
            digests[name] = short_digest(json.dumps(weights, sort_keys=True).encode())
    return digests


def record_start(job: Job, run_dir: Path) -> None:
    """Saves a snapshot of a run's settings, data and code before it starts or resumes."""
    try:
        record = variant_record(job.variant)
        inputs = input_digests(job, record, run_dir)
    except UserError:
        # The run itself will fail on these settings and report the error.
        return
    num_resumes = len(resume_files(run_dir)) + locate_checkpoint("last", run_dir).exists()
    fingerprint = record.to_dict() | {NUM_RESUMES: num_resumes, INPUTS: inputs}
    write_json(Path(f"{run_dir}{FINGERPRINT}"), fingerprint)


def changed_jobs(jobs: Sequence[Job], runs: Path) -> dict[Job, list[str]]:
    """Lists the changes in settings, data and code since each stored run was started.

    Unchanged runs are left out.

    For an interrupted run, only the changes that its resume would not notice count.

    Raises:
        UserError: a variant that has stored runs has invalid overrides.
    """
    current: dict[Variant, Record] = {}
    changes = {}
    for job in jobs:
        run_dir = runs / job.name
        stored = read_fingerprint(run_dir)
        if stored and (has_ended(run_dir) or locate_checkpoint("last", run_dir).exists()):
            if job.variant not in current:
                current[job.variant] = variant_record(job.variant)
            changes[job] = refused_changes(stored, current[job.variant], run_dir)
            changes[job] += departures(stored, run_dir)
            if before := stored[INPUTS]:
                now = input_digests(job, current[job.variant], run_dir)
                changes[job] += [f"{x} has changed" for x in now if before.get(x, now[x]) != now[x]]
    return {job: texts for job, texts in changes.items() if texts}


def refused_changes(stored: Mapping[str, Any], now: Record, run_dir: Path) -> list[str]:
    """Describes the changes that make a stored run outdated.

    A changed constructor default, which neither the variant nor conf/ sets, is only printed.
    """
    if stored["settings"] is None:
        return [NOT_COMPARABLE]
    before = Record.from_dict(stored)
    will_resume = not has_ended(run_dir) and locate_checkpoint("last", run_dir).exists()
    differences = [x for x in compare(before, now) if not will_resume or escapes_resume(x)]
    if doubtful := with_action(differences, Caller.STORED_RESULT, WARN):
        print(f"{run_dir.name} was run with different defaults: {summary(doubtful)}.")
    refused = with_action(differences, Caller.STORED_RESULT, REFUSE)
    return [summary(refused)] if refused else []


def escapes_resume(difference: Difference) -> bool:
    """Returns whether a resume could continue with a difference that makes the run outdated.

    A resumed run keeps the defaults with which it began, while the study's new runs get today's.
    """
    key = difference.key
    return difference.is_digest or key == SAMPLER_CLASS or is_changed_default(key)


def departures(stored: Mapping[str, Any], run_dir: Path) -> list[str]:
    """Describes how a run differs from its fingerprint, as after a resume outside the study."""
    if stored[NUM_RESUMES] is None:
        return []
    starts = [run_dir / "config.yaml", *resume_files(run_dir)][stored[NUM_RESUMES] :]
    if len(starts) < 2:
        return []
    differences = compare(*map(start_record, (starts[0], starts[-1])))
    refused = with_action(differences, Caller.STORED_RESULT, REFUSE)
    return [f"resumed outside the study with {summary(refused)}"] if refused else []


def start_record(file: Path) -> Record:
    """Reads the settings of one start of a run, without those that say where and how it began."""
    settings = read_settings(file)
    outputs = keys_of_outputs(settings, settings.get("run_dir"))
    settings |= dict.fromkeys([*START_KEYS, "num_threads"])
    return Record(settings, dict.fromkeys(outputs, Effect.NOTHING.value))


def label_outdated_rows(
    results: Mapping[tuple[Labels, int | None], Result], variants: Sequence[Variant], runs: Path
) -> None:
    """Adds a warning to each stored row whose run is deleted, and whose variant has changed."""
    by_labels = {variant.values: variant for variant in variants}
    current_record = functools.cache(variant_record)
    for (labels, seed), result in results.items():
        if labels not in by_labels or seed is None:
            continue
        run_dir = runs / Job(by_labels[labels], seed).name
        if has_ended(run_dir) or (stored := read_fingerprint(run_dir)) is None:
            continue
        result.warnings = [x for x in result.warnings if x.kind != OUTDATED_ROW]
        for change in refused_changes(stored, current_record(by_labels[labels]), run_dir):
            message = (
                f"The stored result was produced with different settings, data or code: {change}."
            )
            result.warnings.append(LoggedWarning(message, __name__, OUTDATED_ROW))


def read_fingerprint(run_dir: Path) -> dict[str, Any] | None:
    path = Path(f"{run_dir}{FINGERPRINT}")
    if not path.exists():
        return None
    try:
        return migrated_fingerprint(json.loads(path.read_bytes()))
    except (ValueError, TypeError) as error:
        raise UserError(
            f"{path} is corrupted ({first_line(error)}). Delete it to use the run without "
            "checking for changes."
        ) from error


def describe_jobs(changes: Mapping[Job, Sequence[str]]) -> str:
    """Formats the changes, with one line for each set of runs that have the same changes."""
    names: dict[str, list[str]] = {}
    for job, texts in changes.items():
        names.setdefault("; ".join(texts), []).append(job.name)
    return "\n".join(f"  {', '.join(runs)}: {text}" for text, runs in names.items())


def handle_changes(jobs: Sequence[Job], runs: Path, action: str) -> dict[Job, list[str]]:
    """Reports outdated runs and handles them as the `--changed` option says.

    A run is outdated if its settings, data or code have changed.

    Returns:
        The changes of each such run.

    Raises:
        UserError: there are such runs, and the action is "refuse".
    """
    ended = (runs / job.name for job in jobs if has_ended(runs / job.name))
    if unchecked := [run_dir.name for run_dir in ended if read_fingerprint(run_dir) is None]:
        print(
            f"{len(unchecked)} runs, such as {unchecked[0]}, have no fingerprint, so changes to "
            "their --config file, data or code can't be detected."
        )
    changes = changed_jobs(jobs, runs)
    if not changes:
        return changes
    problem = f"Runs in {runs} used different settings, data or code:\n"
    problem += describe_jobs(changes)
    if action == "refuse":
        raise UserError(
            f"{problem}\nUndo the changes, add --changed rerun to move these runs to "
            f"{runs / REPLACED} and repeat them, or add --changed keep to use them as they are."
        )
    if action == "keep":
        print(f"{problem}\nUsing them as they are.")
        return changes
    print(f"{problem}\nMoved them to {set_aside([*changes], runs)}.")
    return changes


def set_aside(jobs: Sequence[Job], runs: Path) -> Path:
    """Moves run directories and their side files into a new subfolder of `replaced/`.

    Returns that subfolder.
    """
    folders = (runs / REPLACED / str(number) for number in itertools.count(1))
    folder = next(folder for folder in folders if not folder.exists())
    folder.mkdir(parents=True)
    for job, ending in itertools.product(jobs, ("", ".out", FINGERPRINT)):
        if (path := runs / f"{job.name}{ending}").exists():
            path.rename(folder / path.name)
    return folder
