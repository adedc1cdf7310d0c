"""Keeps the folder of an evaluation to one model, and protects the files in it."""

from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import TRAINING, Conditions, read_conditions
from rlzoo.evaluation.provenance import have_same_weights
from rlzoo.evaluation.scores import FIGURES, response_files, stored_suites, suite_folder
from rlzoo.launch.run_dir import LOG
from rlzoo.logs.warning_files import WARNINGS
from rlzoo.utils.own_files import next_earlier_name, read_record, require_own

TOKENIZER = "tokenizer"  # the folder that stores the tokenizer for decoding the responses
FILES = ("environment.json", LOG, WARNINGS, FIGURES, "figures.txt", "responses", TOKENIZER)


def check_folder(run_dir: Path) -> None:
    """Raises a UserError if an evaluation would overwrite the files of a run or of the user."""
    recorded = read_record(run_dir)
    if (run_dir / "metrics.csv").exists() or "status.json" in recorded:
        raise UserError(
            f"run_dir={run_dir} is the directory of a training run. Use a different run_dir."
        )
    # When an evaluation resumes, `config.yaml` is not checked. A resume never overwrites that file,
    # so the user is free to edit it.
    settings = [] if "responses" in recorded else ["config.yaml"]
    require_own(run_dir, [*settings, *FILES], "run_dir")


def make_room_for_model(folder: Path, conditions: Conditions) -> None:
    """Ensures that a folder has no responses of other weights than those of `conditions`.

    A run's own evaluations, in `RUN/evaluation/`, follow its weights, so they are moved aside.

    Raises:
        UserError: the folder is elsewhere, and has such responses.
    """
    outdated = [
        suite
        for suite in stored_suites(folder)
        if response_files(suite_folder(folder, suite))
        if have_same_weights(read_conditions(folder, suite), conditions) is False
    ]
    if not outdated:
        return
    run_dir = conditions[TRAINING].get("run_dir")
    if run_dir is None or folder.resolve().parent != Path(run_dir, "evaluation").resolve():
        raise UserError(
            f"run_dir={folder} contains responses to {', '.join(outdated)} from a different "
            "model: the weights in model.path have changed (use NAME@REVISION to pin a Hub "
            "revision). Use a different run_dir."
        )
    move_evaluation_aside(folder)


def move_evaluation_aside(folder: Path) -> None:
    """Moves the files of an evaluation into a new subfolder `earlier_N`, and says so."""
    target = folder / next_earlier_name(folder)
    target.mkdir()
    for pattern in ("config.yaml", "config.resume-*.yaml", "environment.resume-*.json", *FILES):
        for path in sorted(folder.glob(pattern)):
            path.rename(target / path.name)
    print(f"Moved the previous evaluation from {folder} to {target}.", flush=True)
