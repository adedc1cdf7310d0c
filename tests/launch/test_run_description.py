"""The commit in environment.json, and the data files in the model card."""

import json
import subprocess
from configparser import ConfigParser
from pathlib import Path

from omegaconf import OmegaConf

from rlzoo.export import model_card
from rlzoo.launch import run_dir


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
    setup.read(Path(__file__).parents[2] / "setup.cfg")
    record = installed.parents[2] / f"{setup['metadata']['name'].replace('-', '_')}-1.dist-info"
    record.mkdir()
    (record / "direct_url.json").write_text(origin)
    (record / "METADATA").write_text(f"Name: {setup['metadata']['name']}\nVersion: 1\n")
    monkeypatch.syspath_prepend(record.parent)
    run_dir.describe(tmp_path, OmegaConf.create({}))
    environment = json.loads((tmp_path / "environment.json").read_text())
    assert (environment["commit"], environment["uncommitted_changes"]) == ("abc", False)


def test_model_card_names_each_data_file():
    config = OmegaConf.create({"data": {"path": ["/private/add.jsonl", "/private/mul.jsonl"]}})
    assert "| add.jsonl, mul.jsonl |" in model_card(config, {}, ".")
