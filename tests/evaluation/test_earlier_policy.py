"""A run's name means its latest weights, also if it was continued after it exported a policy."""

import pytest

from rlzoo.api.trained_run import TrainedRun
from rlzoo.errors import UserError
from rlzoo.evaluation.model import find_model
from rlzoo.launch.latest_weights import latest_weights
from rlzoo.logs.status import record_export
from rlzoo.models.loading import TINY


@pytest.fixture
def run(tmp_path):
    """The files of a run that has ended after step 1."""
    (tmp_path / "policy").symlink_to(TINY)
    (tmp_path / "config.yaml").write_text("seed: 0\n")
    (tmp_path / "summary.json").write_text('{"rollout_steps": 1}')
    (tmp_path / "metrics.csv").write_text("rollout_step\n1\n")
    (tmp_path / "checkpoints").mkdir()
    for name in ("best.ckpt", "step_000002.ckpt"):
        (tmp_path / "checkpoints" / name).touch()
    (tmp_path / "checkpoints/last.ckpt").symlink_to("step_000002.ckpt")
    return tmp_path


def resume(run, end):
    export = "null" if end == "export off" else "{}"
    (run / "config.resume-1.yaml").write_text(f"callbacks: {{export: {export}}}\n")
    (run / "metrics.csv").write_text("rollout_step\n1\n2\n")
    if end != "interrupted":
        exported = "false" if end == "export failed" else "true"
        (run / "summary.json").write_text(f'{{"rollout_steps": 2, "exported": {exported}}}')


def test_finished_resume_means_the_policy(run):
    resume(run, "exported")
    assert find_model(str(run)).path == str(TrainedRun(run).policy_path) == str(run / "policy")


@pytest.mark.parametrize("end", ["interrupted", "export off", "export failed"])
def test_outdated_policy_is_used_only_if_named(run, end):
    resume(run, end)
    assert latest_weights(run)[0] == run / "checkpoints/last.ckpt"
    assert find_model(str(run / "policy")).path == str(run / "policy")
    with pytest.raises(UserError, match="out of date.*rlzoo export .*last.ckpt"):
        TrainedRun(run).push_to_hub("owner/name")
    record_export(run, run / "checkpoints/last.ckpt")
    assert TrainedRun(run).policy_path == run / "policy"
    for name in ("last.ckpt", "step_000002.ckpt"):
        (run / "checkpoints" / name).unlink()
    with pytest.raises(UserError, match="out of date"):
        find_model(str(run))


def test_run_without_a_policy_means_the_last_checkpoint(run):
    (run / "policy").unlink()
    assert latest_weights(run)[0] == run / "checkpoints/last.ckpt"


def test_model_with_a_yaml_file_of_another_trainer_is_no_run(tmp_path):
    for file in TINY.iterdir():
        (tmp_path / file.name).symlink_to(file)
    (tmp_path / "config.yaml").write_text("base_model: tiny\n")
    assert find_model(str(tmp_path)).path == str(tmp_path)
