"""No command removes or overwrites a file that rlzoo did not write."""

import json
import shutil
import sys
from collections.abc import Callable
from contextlib import chdir, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from lightning import Trainer

from rlzoo import GRPO, RolloutDataModule
from rlzoo.callbacks import Checkpoint, RolloutLog
from rlzoo.cli import init
from rlzoo.cli.curate.__main__ import configuration
from rlzoo.cli.curate.command import curate
from rlzoo.cli.study.__main__ import main as study_main
from rlzoo.errors import UserError
from rlzoo.evaluation.report.__main__ import main as report_main
from rlzoo.export.conversion import export
from rlzoo.logs.loggers import CSVLogger
from rlzoo.models.policy import load_policy
from rlzoo.utils.own_files import RECORD
from tests.evaluation import evaluations
from tests.evaluation.report.generated import write_evaluation
from tests.helpers import toy_runs, warm
from tests.helpers.released import FIXTURES, fill

pytestmark = pytest.mark.slow

MINE = "written by hand\n"
ONE_STEP = (*warm.TOY, "limits.max_responses=16")
RELEASED_RUN = FIXTURES / "format_10"
FEW_QUESTIONS = ("eval.arithmetic.data.num_test=2", "k=1", "max_response_tokens=4")


def check(outcome: warm.Outcome) -> None:
    """Raises a UserError if a command was refused, as the Python functions do."""
    assert "Traceback" not in outcome.output, outcome.output
    if outcome.code:
        raise UserError(outcome.output)


def run(folder: Path, *overrides: str) -> None:
    check(warm.run(folder, *ONE_STEP, *overrides, small=False))


def fit(folder: Path) -> None:
    data = RolloutDataModule(
        "arithmetic",
        reward=toy_runs.varied,
        prompts_per_epoch=2,
        responses_per_prompt=4,
        responses_per_step=8,
        max_response_tokens=4,
    )
    callbacks = [Checkpoint(folder, monitor=None), RolloutLog(folder)]
    options = {"accelerator": "cpu", "max_epochs": 1, "limit_val_batches": 0}
    trainer = Trainer(callbacks=callbacks, logger=CSVLogger(folder), **options)
    trainer.fit(GRPO("tiny"), datamodule=data)


def train(folder: Path) -> None:
    toy_runs.train(folder, 1, model=load_policy("tiny"), ckpt_path="auto")


def evaluate(folder: Path) -> None:
    check(evaluations.run(*evaluations.ASKED, *FEW_QUESTIONS, f"run_dir={folder}"))


def rescore(folder: Path) -> None:
    if not Path("evaluated").exists():
        evaluate(Path("evaluated"))
    check(evaluations.run("rescore=evaluated", f"run_dir={folder}"))


def compare(folder: Path) -> None:
    for name in ("a", "b"):
        if not Path(name).exists():
            write_evaluation(Path(name), sums=[1, 2, 3])
    check(evaluations.run("compare=[a,b]", f"run_dir={folder}"))


def curate_rows(folder: Path) -> None:
    if not Path("raw.jsonl").exists():
        Path("raw.jsonl").write_text(json.dumps({"question": "1 + 1?", "answer": "2"}))
    curate(configuration(["data.path=raw.jsonl", "curate=[exact_duplicates]", f"run_dir={folder}"]))


def export_checkpoint(folder: Path) -> None:
    if not Path("released").exists():
        fill(RELEASED_RUN, Path("released"))
    export(Path("released/checkpoints/last.ckpt").resolve(), folder)


def report(folder: Path, *formats: str) -> None:
    folder.mkdir(exist_ok=True)
    with chdir(folder):
        for kind in formats:
            report_main([str(RELEASED_RUN), str(FIXTURES / "format_9"), "--format", kind])


def study(folder: Path) -> None:
    """Runs a study whose only job copies a recorded run."""

    def copy_run(*_: object, **__: object) -> SimpleNamespace:
        shutil.copytree(RELEASED_RUN, folder / "A_0", ignore=lambda *_: ["checkpoints"])
        return SimpleNamespace(returncode=0)

    folder.mkdir(exist_ok=True)
    (folder / "variants.yaml").write_text("variants: {A: [algo=grpo]}\ndrift: false\n")
    with mock.patch("rlzoo.cli.study.command.subprocess", SimpleNamespace(run=copy_run)):
        study_main([str(folder), "--runs", str(folder), "--seeds", "1"])


def init_project(folder: Path) -> None:
    with mock.patch.object(sys, "argv", ["rlzoo init", folder.name]):
        try:
            init.main()
        except SystemExit as error:
            raise UserError(str(error)) from error


COMMANDS: dict[str, Callable[[Path], None]] = {
    "run": lambda folder: run(folder, "report=true"),
    "auto": lambda folder: run(folder, "ckpt_path=auto"),
    "trial": lambda folder: run(folder, "trial=true"),
    "train": train,
    "fit": fit,
    "evaluate": evaluate,
    "rescore": rescore,
    "compare": compare,
    "curate": curate_rows,
    "export": export_checkpoint,
    "tables": lambda folder: report(folder, "markdown", "csv", "latex"),
    "pages": lambda folder: report(folder, "html", "png", "svg", "pdf"),
    "study": study,
    "init": init_project,
}
NEEDS_NEW_FOLDER = ("run", "export", "init")
# The test itself writes the first two, and no command replaces the other two.
NO_OUTPUTS = ("variants.yaml", "A_0", ".lock", RECORD)


def files_by_name(folder: Path) -> dict[str, list[Path]]:
    """Returns the relative paths of the files at or below each name in a folder."""
    groups: dict[str, list[Path]] = {}
    for path in sorted(folder.rglob("*")):
        relative = path.relative_to(folder)
        if path.is_file() and not {*relative.parts} & {*NO_OUTPUTS}:
            groups.setdefault(relative.parts[0], []).append(relative)
    return groups


def plant(folder: Path, files: list[Path]) -> None:
    for file in files:
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text(MINE)


def count_mine(folder: Path) -> int:
    return sum(path.is_file() and path.read_bytes() == MINE.encode() for path in folder.rglob("*"))


@pytest.mark.sweep("compare", "curate", "export", "tables", "init")
@pytest.mark.parametrize("name", COMMANDS)
def test_command_keeps_users_files_and_takes_its_own(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = COMMANDS[name]
    own = tmp_path / "own"
    command(own)
    groups = files_by_name(own)
    assert groups
    for number, files in enumerate(groups.values()):
        folder = tmp_path / f"users_{number}"
        plant(folder, files)
        with suppress(UserError):
            command(folder)
        assert count_mine(folder) == len(files), files
    if name in NEEDS_NEW_FOLDER:
        return
    plant(own, [Path("notes.txt")])
    moved = own.rename(tmp_path / "moved")
    command(moved)
    assert count_mine(moved) == 1
    if name not in ("tables", "pages"):
        # Released versions wrote the same files, without a record.
        for file in moved.rglob(RECORD):
            file.unlink()
        command(moved)


def test_config_file_in_run_dir_is_refused_untouched(tmp_path):
    files = {
        "config.yaml": "lr: 0.001\n",
        "metrics.csv": MINE,
        "log.txt": MINE,
        "report.html": MINE,
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    for more in ((), ("ckpt_path=auto",)):
        message = warm.refused(tmp_path, "--config", str(tmp_path / "config.yaml"), *more)
        assert all(name in message for name in files) and "another run_dir" in message
        assert {path.name: path.read_text() for path in tmp_path.iterdir()} == files


@pytest.mark.heavy
def test_sweep_keeps_users_multirun_file(tmp_path):
    plant(tmp_path, [Path("multirun.yaml")])
    for seed in (0, 1):
        run(tmp_path, "--multirun", f"seed={seed}", "plan=true")
    assert count_mine(tmp_path) == 1 and len([*tmp_path.glob("multirun*")]) == 2
