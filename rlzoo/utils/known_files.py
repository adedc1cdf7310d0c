"""Recognizes rlzoo's files without their hidden list, which older releases and some copies lack.

Each command wrote one file whose content only rlzoo writes, such as a run's `environment.json`. If
that file is there, the command's other files count as rlzoo's too. A file name alone is no
evidence.
"""

import json
import re
from collections.abc import Container, Iterator
from pathlib import Path

TRAINER_FILES = ("ledger.csv", "ranks.csv", "rollouts", "validation", "budgets")
RUN_FILES = (
    *TRAINER_FILES,
    *("config.yaml", "config.resume-*.yaml", "environment.json", "environment.resume-*.json"),
    *("forecast.json", "out_of_memory.json", "metrics.csv", "status.json", "summary.json"),
    *("learning.png", "objective.png", "report.html", "log.txt"),
    # Only later rlzoo versions write these two files. Those versions list their output in a hidden
    # file, but a copied folder may have lost that list.
    *("warnings.jsonl", "question_keys.npy"),
    *("checkpoints", "policy", "policy/README.md", "adapter", "inputs/model", "inputs/tokenizer"),
)
EVALUATION_FILES = (
    *("config.yaml", "environment.json", "log.txt", "figures.json", "figures.txt"),
    *("responses", "tokenizer", "questions.parquet", "warnings.jsonl"),
)
STUDY_FILES = (
    *("results.csv", "curves.csv", "table.md", "table.tex", "table.csv"),
    *("figure.png", "figure.pdf", "warnings.json"),
)
COMPARISON_FILES = ("comparison.json", "comparison.md", "comparison.tex", "comparison.csv")
CURATION_FILES = ("source.arrow", "stages", "rows.parquet", "report.markdown")
ENVIRONMENT_KEYS = ("packages", "uncommitted_changes", "command")
# Maps the JSON files by which a run is recognized to some of their keys.
RUN_EVIDENCE = {
    "environment.json": ENVIRONMENT_KEYS,
    "environment.resume-*.json": ENVIRONMENT_KEYS,
    "summary.json": ("planning_share", "pilot_share", "stopped_by"),
    "status.json": ("state", "total_steps", "seconds_left", "machine"),
}
# At most this many bytes of a file are read to check whether rlzoo wrote it.
MAX_BYTES = 2**20
LEDGER_HEADER = b"rollout_step,responses,tokens,"
LOG_LINE = re.compile(rb"^\d{4}-\d\d-\d\d [\d:,]+ [A-Z]+ rlzoo\.[\w.]+: ", re.MULTILINE)
# Every HTML report from rlzoo has this tag in front of its embedded data.
PAGE_ELEMENT = b'<script type="application/gzip" id="data">'


def recognized_files(folder: Path) -> list[str]:
    """Returns the names of the files and folders that rlzoo wrote in a folder."""
    if not folder.is_dir():
        return []
    paths = {path for pattern in recognized_patterns(folder) for path in folder.glob(pattern)}
    names = {str(path.relative_to(folder)) for path in paths}
    return sorted(names | {*files_beside_runs(folder)})


def recognized_patterns(folder: Path) -> Iterator[str]:
    """Yields glob patterns for the files that rlzoo wrote in a folder.

    A set of patterns is yielded only if a telltale file in the folder proves that rlzoo wrote them.
    """
    conditions = folder.glob("responses/suite=*/_about.json")
    is_evaluation = any(has_keys(file, "temperature", "max_response_tokens") for file in conditions)
    evidence: dict[tuple[str, ...], bool] = {
        EVALUATION_FILES: is_evaluation,
        RUN_FILES: is_run(folder) and not is_evaluation,
        TRAINER_FILES: read_start(folder / "ledger.csv").startswith(LEDGER_HEADER),
        STUDY_FILES: has_columns(folder / "curves.csv", "seed", "rollout_step", "responses"),
        COMPARISON_FILES: has_keys(folder / "comparison.json", "questions", "differences"),
        CURATION_FILES: is_curation_source(folder / "source.arrow"),
        ("policy", "adapter"): has_exported_policy(folder),
        ("study.json",): has_keys(folder / "study.json", "design", "runs", "evaluation"),
        ("wandb.json",): has_keys(folder / "wandb.json", "last_step", "last_table"),
        ("mlflow.json",): has_keys(folder / "mlflow.json", "last_step", "last_table"),
        ("report.html",): PAGE_ELEMENT in read_start(folder / "report.html"),
        ("log.txt",): has_log_of_failed_start(folder),
    }
    for patterns, is_present in evidence.items():
        if is_present:
            yield from patterns


def files_beside_runs(folder: Path) -> Iterator[str]:
    """Yields the `.out` and `.fingerprint.json` files that a study wrote beside its runs."""
    for file in folder.glob("*.fingerprint.json"):
        if has_keys(file, "settings") or has_keys(file, "model.path"):
            yield file.name
            yield file.name.removesuffix(".fingerprint.json") + ".out"
    for file in folder.glob("*_[0-9]*.out"):
        if is_run(file.with_suffix("")):
            yield file.name


def is_run(folder: Path) -> bool:
    """Tells whether a folder has a JSON file that only a run or an evaluation writes."""
    return has_unrecorded_run(folder, ())


def has_unrecorded_run(folder: Path, recorded: Container[str]) -> bool:
    """Tells whether a folder has such a file under a name that is not among `recorded`."""
    return any(
        file.name not in recorded and has_keys(file, *keys)
        for pattern, keys in RUN_EVIDENCE.items()
        for file in folder.glob(pattern)
    )


def has_exported_policy(folder: Path) -> bool:
    """Tells whether a folder has the policy that the callback `Export` wrote in a Trainer."""
    has_checkpoints = any(folder.glob("checkpoints/step_*.ckpt"))
    return has_checkpoints and (folder / "policy" / "rlzoo_config.yaml").is_file()


def has_log_of_failed_start(folder: Path) -> bool:
    """Tells whether a folder has a run's lock file and log, which even a failed start leaves."""
    return (folder / ".lock").exists() and bool(LOG_LINE.search(read_start(folder / "log.txt")))


def is_curation_source(file: Path) -> bool:
    if not file.is_file():
        return False
    # Imported lazily: only the folders of `rlzoo curate` need pyarrow.
    import pyarrow

    try:
        with pyarrow.memory_map(str(file)) as stream:
            return b"source" in (pyarrow.ipc.open_stream(stream).schema.metadata or {})
    except ValueError, OSError:
        return False


def read_start(file: Path) -> bytes:
    """Returns the first bytes of a file, or empty bytes if the file does not exist."""
    if not file.is_file():
        return b""
    with file.open("rb") as stream:
        return stream.read(MAX_BYTES)


def has_keys(file: Path, *keys: str) -> bool:
    """Tells whether a file holds a JSON object with these keys."""
    try:
        content = json.loads(read_start(file))
    except ValueError, RecursionError, FileNotFoundError:
        return False
    return isinstance(content, dict) and content.keys() >= {*keys}


def has_columns(file: Path, *columns: str) -> bool:
    header = read_start(file).partition(b"\n")[0].decode(errors="replace")
    return {*header.strip().split(",")} >= {*columns}
