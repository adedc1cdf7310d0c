"""A run that is continued after its end has the `policy/` of that end."""

from contextlib import suppress

import pytest
from omegaconf import OmegaConf

from rlzoo.errors import UserError
from rlzoo.evaluation.model import find_model
from rlzoo.launch import training
from rlzoo.logs.status import RunStatus, write_status
from rlzoo.models.loading import TINY


@pytest.mark.parametrize("state", ["running", "stopped", "died", "finished"])
def test_policy_of_an_earlier_end_is_not_called_final(state, tmp_path, caplog):
    (tmp_path / "policy").symlink_to(TINY)
    (tmp_path / "config.yaml").write_text("seed: 0\n")
    write_status(tmp_path, RunStatus(state, 5))
    source = find_model(str(tmp_path))
    assert source.path == str(tmp_path / "policy")
    assert ("the final policy" in source.description) == (state == "finished")
    assert ("last.ckpt" in caplog.text) == (state != "finished")


@pytest.mark.parametrize("has_policy", [False, True])
@pytest.mark.parametrize("export", ["written", "failed", "off"])
def test_run_warns_if_it_leaves_an_earlier_policy(
    export, has_policy, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(training, "summarize", lambda *_, **__: [])
    if has_policy:
        (tmp_path / "policy").mkdir()
    callbacks = {"export": None if export == "off" else {"_target_": "Export"}}
    cfg = OmegaConf.create({"run_dir": str(tmp_path), "callbacks": callbacks})
    with suppress(UserError):
        training.finish(cfg, None, 5, OSError("full") if export == "failed" else None)
    assert ("exported before the run was resumed" in caplog.text) == (
        has_policy and export != "written"
    )


def test_policy_is_not_final_if_the_last_end_exported_none(tmp_path):
    (tmp_path / "policy").symlink_to(TINY)
    (tmp_path / "config.yaml").write_text("callbacks: {export: null}\n")
    (tmp_path / "summary.json").write_text("{}")
    assert "the final policy" not in find_model(str(tmp_path)).description


def test_model_with_a_yaml_file_of_another_trainer_is_no_run(tmp_path):
    for file in TINY.iterdir():
        (tmp_path / file.name).symlink_to(file)
    (tmp_path / "config.yaml").write_text("base_model: tiny\n")
    assert find_model(str(tmp_path)).path == str(tmp_path)
