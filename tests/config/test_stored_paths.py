"""A run works after it is moved, and from any working directory. `~` works in every path."""

import json
import shutil
from pathlib import Path

import pytest
import yaml

import rlzoo
from rlzoo.callbacks import Checkpoint, RolloutLog
from rlzoo.callbacks.export import Export
from rlzoo.config.composition import compose_config
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.import_guard import StoredRun
from rlzoo.evaluation.model import find_model
from rlzoo.evaluation.report.__main__ import main as report
from rlzoo.export.__main__ import main as export
from rlzoo.logs.loggers import CSVLogger
from rlzoo.models.policy import load_policy
from rlzoo.records.comparison import compare
from rlzoo.records.record import Record
from rlzoo.rewards.judges.judge import Judge
from tests.helpers import toy_runs
from tests.lightning_table.programs import fit, make_data

# Maps each move to its source, its target, and the new places of the project and the run.
MOVES = {
    "none": ("project", "project", "project", "project/out/run"),
    "run": ("project/out/run", "renamed", "project", "renamed"),
    "project": ("project", "moved", "moved", "moved/out/run"),
}


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("home", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    yield tmp_path / "home"
    assert not [*tmp_path.rglob("~")]


@pytest.mark.slow
@pytest.mark.parametrize("is_in_project", [False, True])
@pytest.mark.parametrize("run_dir", ["out/run", "./out/run/"])
@pytest.mark.parametrize("move", MOVES)
def test_stored_paths_follow_a_move(move, run_dir, is_in_project, tmp_path, monkeypatch):
    start = tmp_path / "project"
    for name in ("out/run/inputs/model", "rows", "served", "tiny", "../rows"):
        (start / name).mkdir(parents=True)
    judge = {"address": "unused", "model": "served", "cache": f"{run_dir}/judge"}
    settings = {
        "run_dir": run_dir,
        "model": {"path": "out/run/inputs/model"},
        "tokenizer": "tiny",
        "data": {"path": ["rows", "owner/name"]},
        "reward": {"judge": judge, "log_file": "/logs/out/run.log"},
        "callbacks": {"mine": {"path": f"{run_dir}/samples.txt"}},
    }
    (start / run_dir / "config.yaml").write_text(yaml.safe_dump(settings))
    environment = {"working_directory": str(start), "follow_run_dir": ["callbacks.mine.path"]}
    (start / run_dir / "environment.json").write_text(json.dumps(environment))
    source, target, project, folder = (tmp_path / name for name in MOVES[move])
    source.rename(target)
    monkeypatch.chdir(project if is_in_project else tmp_path)
    run = StoredRun.of_directory(folder)
    assert Path(run.text("model.path")).absolute() == folder / "inputs/model"
    assert Path(run.text("reward.judge.cache")).absolute() == folder / "judge"
    assert Path(run.text("callbacks.mine.path")).absolute() == folder / "samples.txt"
    rows = "rows" if is_in_project else str(project / "rows")
    assert run.value("data.path") == [rows, "owner/name"]
    unchanged = [run.text(key) for key in ("tokenizer", "reward.judge.model", "reward.log_file")]
    assert unchanged == ["tiny", "served", "/logs/out/run.log"]


def test_resume_accepts_another_spelling_of_a_path(home):
    for name in ("a", "b"):
        (home / name).mkdir()
    before = Record({"reward": {"model": "a"}}, working_directory=str(home))
    for path in ("~/a", "../home/a", "~/b"):
        now = Record({"reward": {"model": path}}, working_directory=str(Path.cwd()))
        assert bool(compare(before, now)) == path.endswith("b")


@pytest.mark.parametrize("kind", [str, Path])
def test_components_expand_the_home_folder(kind, home):
    path = kind("~/run")
    folders = {
        Checkpoint(path).folder.parent,
        RolloutLog(path).run_dir,
        Export(path, object()).folder.parent,
        CSVLogger(path).run_dir,
        Judge(address="http://127.0.0.1:1/v1", model="unused", cache=path).folder,
    }
    assert folders == {home / "run"}


@pytest.mark.slow
def test_renamed_run_of_objects_is_read_and_repeated(home, monkeypatch):
    rows = [{"question": f"What is {a} + 1?", "answer": str(a + 1)} for a in range(30)]
    settings = {key: x for key, x in toy_runs.SETTINGS.items() if key != "data.num_train"}
    settings |= {"model.lora": {"r": 2}, "callbacks.checkpoint.save_frozen_weights": False}
    settings |= {"data": rows, "reward": toy_runs.varied, "max_responses": 8}
    rlzoo.train(run_dir="~/run", model=load_policy("tiny"), **settings)
    run = (home / "run").rename(home / "renamed")
    best = "~/renamed/checkpoints/best.ckpt"
    assert find_model(best).path == str(run / "inputs/model")
    assert rlzoo.GRPO.load_from_checkpoint(best).policy_source.path == str(run / "inputs/model")
    monkeypatch.setattr("sys.argv", ["rlzoo export", best, "~/exported"])
    export()
    toy_runs.assert_same_policy(run / "policy", home / "exported")
    report(["~/renamed", "--format", "csv", "--out", "~/table.csv"])
    assert (home / "table.csv").exists()
    arguments = expand_config_file(["--config", "~/renamed/config.yaml", "run_dir=again"])
    cfg = compose_config(arguments, "train")
    assert Path(cfg.data.path).parent == Path(cfg.algo.policy.path).parent == run / "inputs"
    assert cfg.callbacks.checkpoint.run_dir == "again"
    shutil.rmtree(run / "policy")
    for name in ("best.ckpt", "last.ckpt", "step_000001.ckpt"):
        (run / "checkpoints" / name).unlink()
    assert find_model("~/renamed").init_from.endswith("weights_000001.ckpt")


@pytest.mark.slow
@pytest.mark.heavy
def test_trainers_checkpoint_resumes_from_another_directory(home, monkeypatch):
    def train(algo, epochs, ckpt_path):
        data = make_data(prompts_per_epoch=2, max_response_tokens=4, engine="transformers")
        settings = {"max_epochs": epochs, "limit_val_batches": 0, "ckpt_path": ckpt_path}
        return fit(home, Checkpoint("~/run"), algo=algo, data=data, **settings)

    train(rlzoo.GRPO(toy_runs.copy_of_tiny("base"), updates=1), 1, None)
    monkeypatch.chdir(home)
    last = "~/run/checkpoints/last.ckpt"
    assert train(rlzoo.GRPO.load_from_checkpoint(last), 2, last).global_step == 2
    assert not [*home.rglob("earlier_*")]
