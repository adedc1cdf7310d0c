"""The commit in environment.json, and the comparison that the end of a run suggests."""

import json
import subprocess
from configparser import ConfigParser
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from rlzoo.export import model_card
from rlzoo.loop.launch import run_dir, summary


def test_commit_of_an_install_is_not_that_of_the_project(tmp_path, monkeypatch):
    identity = ("-c", "user.name=a", "-c", "user.email=a@example.org")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    commit = ["git", *identity, "commit", "-q", "--allow-empty", "-m", "A user's project"]
    subprocess.run(commit, cwd=tmp_path, check=True)
    installed = tmp_path / ".venv" / "site-packages" / "rlzoo" / "loop" / "launch"
    installed.mkdir(parents=True)
    monkeypatch.setattr(run_dir, "__file__", str(installed / "run_dir.py"))
    origin = json.dumps({"url": "file:///rlzoo", "vcs_info": {"vcs": "git", "commit_id": "abc"}})
    setup = ConfigParser()
    setup.read(Path(__file__).parents[3] / "setup.cfg")
    record = installed.parents[2] / f"{setup['metadata']['name'].replace('-', '_')}-1.dist-info"
    record.mkdir()
    (record / "direct_url.json").write_text(origin)
    (record / "METADATA").write_text(f"Name: {setup['metadata']['name']}\nVersion: 1\n")
    monkeypatch.syspath_prepend(record.parent)
    run_dir.describe(tmp_path, OmegaConf.create({}))
    environment = json.loads((tmp_path / "environment.json").read_text())
    assert (environment["commit"], environment["uncommitted_changes"]) == ("abc", False)


@pytest.mark.parametrize(
    ("algo", "sampler", "column", "expected"),
    [
        ("GRPO", "GVM", "val/avg_at_8", "sampler=uniform or algo=raft_pp"),
        ("RAFTPlusPlus", "Uniform", "val/avg_at_8", "sampler=auto or algo=grpo"),
        ("RLOO", "Auto", "val/reward", "sampler=uniform or algo=grpo"),
    ],
)
def test_suggested_comparison_differs_from_the_run(algo, sampler, column, expected):
    targets = {"algo": f"rlzoo.algos.{algo}", "sampler": f"rlzoo.samplers.{sampler}"}
    cfg = OmegaConf.create({group: {"_target_": target} for group, target in targets.items()})
    assert expected in summary.suggest_comparison(cfg, column)
    cfg.update(seed=1, replay="rollouts")
    advice = summary.suggest_comparison(cfg, column)
    assert "seed=2" in advice and "sampler" not in advice


def test_model_card_names_each_data_file():
    config = OmegaConf.create({"data": {"path": ["/private/add.jsonl", "/private/mul.jsonl"]}})
    assert "| add.jsonl, mul.jsonl |" in model_card(config, {}, ".")
