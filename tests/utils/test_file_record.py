"""The record of what rlzoo wrote in a folder, and what a new run does with such a folder."""

import random
import shutil
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from rlzoo.callbacks.checkpoint_folder import keep_foreign_checkpoints
from rlzoo.errors import UserError
from rlzoo.export import write_card
from rlzoo.launch.run_dir import check_run_dir, describe, find_checkpoint
from rlzoo.logs.run_folder import FILES, FOLDERS, set_run_aside
from rlzoo.utils.own_files import RECORD, foreign_files, remove_own, reserve, write_text
from tests.helpers.released import FIXTURES, RUNS

NAMES = [*FILES, "log.txt", "wandb.json", *(f"{name}/step_000000.parquet" for name in FOLDERS)]
FAILED_RUN = ("config.yaml", "metrics.csv", "log.txt", "rollouts/step_000000.parquet")


def put(folder: Path, *names: str, text: str = "mine") -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def fail_early(folder: Path) -> None:
    """Writes what a run leaves that ends before its first checkpoint."""
    write_text(folder, "config.yaml", "rlzoo")
    for name in FAILED_RUN[1:]:
        reserve(folder, name.partition("/")[0])
        put(folder, name, text="rlzoo")


def start(folder: Path, ckpt_path: str | None) -> None:
    check_run_dir(folder, ckpt_path)
    set_run_aside(folder)


def files_of(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("[!.]*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_only_unedited_own_files_are_replaced(seed, tmp_path):
    generator = random.Random(seed)
    users: dict[str, str] = {}
    for step in range(30):
        name = generator.choice(["a.txt", 'b "c".txt', "d/e.txt"])
        action = generator.choice(["put", "delete", "write", "write", "remove"])
        if action == "put":
            users[name] = f"mine {step}"
            put(tmp_path, name, text=users[name])
        elif action == "delete":
            users.pop(name, None)
            (tmp_path / name).unlink(missing_ok=True)
        elif action == "remove":
            remove_own(tmp_path, name)
            assert (tmp_path / name).exists() == (name in users)
        elif name in users:
            with pytest.raises(UserError, match="doesn't recognize"):
                write_text(tmp_path, name, "rlzoo")
        else:
            write_text(tmp_path, name, f"rlzoo {step}")
        assert users == {name: (tmp_path / name).read_text() for name in users}


def test_torn_line_of_the_record_loses_no_other_line(tmp_path):
    write_text(tmp_path, "a", "1")
    with (tmp_path / RECORD).open("a") as file:
        file.write('\n["b", "12')
    write_text(tmp_path, "c", "1")
    assert foreign_files(tmp_path, "abc") == []


@pytest.mark.slow
@pytest.mark.parametrize("ckpt_path", [None, "auto", "last"])
@pytest.mark.parametrize("state", ["new", "killed", "failed"])
def test_start_refuses_a_users_file_under_each_name(state, ckpt_path, tmp_path):
    for number, name in enumerate(NAMES):
        folder = tmp_path / str(number)
        if state == "killed":
            write_text(folder, "config.yaml", "rlzoo")
            (folder / "config.yaml").unlink()
        elif state == "failed":
            fail_early(folder)
            if name in FAILED_RUN[1:]:
                continue
        put(folder, name)
        before = files_of(folder)
        problem = f"has {name.partition('/')[0]}, which rlzoo would"
        if ckpt_path == "last" and before <= {"log.txt", "wandb.json"}:
            problem = "there is no checkpoint"
        with pytest.raises(UserError, match=problem):
            start(folder, ckpt_path)
        assert files_of(folder) == before


@pytest.mark.parametrize("ckpt_path", [None, "auto"])
def test_start_takes_a_folder_with_other_names(ckpt_path, tmp_path):
    names = {"slurm-1.out", "multirun.yaml", ".hydra/config.yaml", "log.node1.rank0.txt"}
    put(tmp_path / "run", *names)
    (tmp_path / "scratch").mkdir()
    (tmp_path / "run" / "checkpoints").symlink_to(tmp_path / "scratch")
    # A start that was killed has recorded a file that it did not write.
    reserve(tmp_path / "run", "log.txt")
    start(tmp_path / "run", ckpt_path)
    assert files_of(tmp_path / "run") == names


def test_failed_run_is_moved_without_added_files(tmp_path):
    fail_early(tmp_path)
    added = {"notes.txt", "log.old.txt", "config.resume-1.yaml"}
    put(tmp_path, *added)
    with pytest.raises(UserError, match="the new run reads"):
        check_run_dir(tmp_path, None, inputs=[str(tmp_path / "rollouts")])
    start(tmp_path, None)
    assert files_of(tmp_path) == added | {
        "log.txt",
        *(f"earlier_1/{x}" for x in FAILED_RUN if x != "log.txt"),
    }
    put(tmp_path, "metrics.csv")
    with pytest.raises(UserError, match="has metrics.csv"):
        start(tmp_path, None)


@pytest.mark.slow
@pytest.mark.parametrize("ckpt_path", [None, "auto"])
def test_names_of_a_deleted_run_become_the_users(ckpt_path, tmp_path):
    fail_early(tmp_path)
    describe(tmp_path, OmegaConf.create({}))
    for name in files_of(tmp_path):
        (tmp_path / name).unlink()
    put(tmp_path, "log.txt", "metrics.csv", "environment.json")
    with pytest.raises(UserError, match="has environment.json, metrics.csv, log.txt,"):
        start(tmp_path, ckpt_path)


def test_failed_run_is_replaced_once_its_config_is_moved(tmp_path):
    fail_early(tmp_path)
    describe(tmp_path, OmegaConf.create({}))
    (tmp_path / "config.yaml").rename(tmp_path / "mine.yaml")
    start(tmp_path, None)
    assert {x.name for x in tmp_path.glob("[!.]*")} == {"mine.yaml", "log.txt", "earlier_1"}


def test_failed_run_is_not_removed_through_a_link(tmp_path):
    for name in ("run", "other"):
        fail_early(tmp_path / name)
    shutil.rmtree(tmp_path / "run" / "rollouts")
    (tmp_path / "run" / "rollouts").symlink_to(tmp_path / "other" / "rollouts")
    start(tmp_path / "run", None)
    assert not (tmp_path / "run" / "rollouts").exists()
    assert files_of(tmp_path / "other") == {*FAILED_RUN}


def test_released_runs_are_rlzoos_own():
    for name in RUNS:
        assert foreign_files(FIXTURES / name, [*FILES, *FOLDERS]) == []


def test_failed_released_run_is_moved_aside(tmp_path):
    results = ["checkpoints", "summary.json"]
    folder = shutil.copytree(FIXTURES / "format_10", tmp_path / "run", ignore=lambda *_: results)
    put(folder, "config.yaml", "notes.txt")
    start(folder, None)
    assert {x.name for x in folder.glob("[!.]*")} == {"notes.txt", "earlier_1"}
    assert (folder / "earlier_1" / "config.yaml").read_text() == "mine"


@pytest.mark.slow
def test_foreign_checkpoints_are_moved_and_released_ones_stay(tmp_path):
    source = FIXTURES / "format_10" / "checkpoints"
    folder = shutil.copytree(source, tmp_path / "checkpoints", symlinks=True)
    put(folder, "step_000009.ckpt", "other.ckpt")
    keep_foreign_checkpoints(folder)
    assert files_of(folder) == files_of(source) | {"earlier_1/step_000009.ckpt", "other.ckpt"}


@pytest.mark.slow
def test_checkpoints_on_another_disk_are_the_runs_own(tmp_path):
    folder = FIXTURES / "format_10" / "checkpoints"
    (tmp_path / "checkpoints").symlink_to(folder)
    assert find_checkpoint("auto", tmp_path)[0] == (folder / "last.ckpt").resolve()


@pytest.mark.slow
def test_edited_model_card_stays(tmp_path):
    settings = OmegaConf.load(FIXTURES / "format_10" / "config.yaml")
    card = reserve(tmp_path, "policy") / "README.md"
    for responses in (11, 22):
        write_card(card.parent, settings, {"responses": responses})
        assert f" {responses} " in card.read_text()
    card.write_text("mine")
    write_card(card.parent, settings, {})
    assert card.read_text() == "mine"
