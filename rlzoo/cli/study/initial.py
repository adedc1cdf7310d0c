"""Finds the runs of a study that can share one evaluation of their initial model."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from rlzoo.cli.study.changes import INPUTS, read_fingerprint
from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.cli.study.variants import Job
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import Conditions, changed_conditions, read_conditions
from rlzoo.evaluation.model import find_initial_model
from rlzoo.evaluation.scores import read_figures
from rlzoo.logs.status import has_ended
from rlzoo.records.digests import file_digest


class Start(NamedTuple):
    """Everything on which the scores of a run's initial model depend."""

    # The paths of the model, of its weights and of its tokenizer.
    model: tuple[str, str | None, str | None]
    # The result of `initial_digests`, since a path may have held other weights for another run.
    digests: dict[Path, list[str]]
    # For each suite, the conditions of the run's own evaluation, such as its template and tools.
    conditions: Mapping[str, Conditions]

    def matches(self, other: Start) -> bool:
        if self.model != other.model or self.digests != other.digests:
            return False
        if self.conditions.keys() != other.conditions.keys():
            return False
        # The conditions also name the trained weights, which always differ.
        return all(
            difference.key.startswith("model.")
            for suite, conditions in self.conditions.items()
            for difference in changed_conditions(conditions, other.conditions[suite])
        )


def read_start(run_dir: Path, evaluation: Evaluation) -> Start | None:
    """Returns the start of an evaluated run, or None if its initial model cannot be found."""
    try:
        source = find_initial_model(run_dir)
    except UserError:
        return None
    folder = run_dir / evaluation.folder
    model = source.path, source.init_from, source.run.text("tokenizer")
    conditions = {suite: read_conditions(folder, suite) for suite in read_figures(folder)}
    return Start(model, initial_digests(run_dir), conditions)


def initial_digests(run_dir: Path) -> dict[Path, list[str]]:
    """Returns the digests that the local files of a run's initial weights had when it started.

    Each has the first two parts of `file_digest`, which ignore the names of tensors. A
    branch's checkpoint has only the last part, which `input_digests` stores under its `ckpt_path`.
    """
    source = find_initial_model(run_dir)
    weights = Path(source.init_from or source.path).expanduser()
    stored = read_fingerprint(run_dir) or {}
    if of_checkpoint := stored.get(INPUTS, {}).get(source.run.text("ckpt_path")):
        return {weights: [of_checkpoint]}
    digests = stored.get("digests", {}) | stored.get(INPUTS, {})
    return {
        Path(name): digest.split(":")[:2]
        for name, digest in digests.items()
        if weights in (Path(name), Path(name).parent) and ":" in digest
    }


def has_initial_weights(run_dir: Path) -> bool:
    """Returns False if the weights with which a run began have been replaced or deleted."""
    return all(
        file.exists() and {*digest} <= {*file_digest(file).split(":")}
        for file, digest in initial_digests(run_dir).items()
    )


def share_initial_models(jobs: Sequence[Job], runs: Path, evaluation: Evaluation) -> dict[Job, Job]:
    """Maps each evaluated job to the job in whose directory its initial model is evaluated.

    A job that already has such an evaluation is preferred, so that none is repeated.
    """
    folder = evaluation._replace(is_initial=True).folder
    starts: dict[Job, Start] = {}
    owners = {}
    for job in sorted(jobs, key=lambda job: not (runs / job.name / folder).exists()):
        run_dir = runs / job.name
        is_evaluated = has_ended(run_dir) and read_figures(run_dir / evaluation.folder)
        if is_evaluated and (start := read_start(run_dir, evaluation)):
            owners[job] = next((x for x in starts if starts[x].matches(start)), job)
            starts.setdefault(owners[job], start)
    return owners
