"""`--multirun` with Hydra's own sweepers and launchers."""

import json
import subprocess
import sys
from unittest import mock

import pytest
from omegaconf import OmegaConf

from rlzoo.config.composition import compose_config
from rlzoo.launch.summary import best_score
from tests.helpers import warm

LISTS = {
    "algo": ("rloo", "examples.hints.Hinted"),
    "sampler": ("gvm", "rlzoo.samplers.Uniform"),
    "reward": ("math", "tests.helpers.toy_runs.varied", "someone/classifier"),
    "environment": ("calculator", "mine.Game"),
    "model": ("tiny", str(warm.ROOT / "rlzoo/models/tiny")),
    "data": ("gsm8k", "rows.jsonl"),
    "eval": ("math500", "rows.jsonl"),
}
OPTUNA = ("--multirun", "hydra/sweeper=optuna", "hydra.sweeper.n_jobs=1")


@pytest.mark.slow
@pytest.mark.sweep("algo")
@pytest.mark.parametrize("group", LISTS)
def test_job_has_the_settings_of_a_single_run(group, tmp_path):
    with mock.patch("rlzoo.run.run_one") as run_one:
        outcome = warm.run(tmp_path, "-m", f"{group}={','.join(LISTS[group])}", small=False)
    assert outcome.code == 0, outcome.output
    for value, call in zip(LISTS[group], run_one.call_args_list, strict=True):
        job = call.args[0]
        single = compose_config([f"{group}={value}"], "train")
        assert OmegaConf.to_container(job[group]) == OmegaConf.to_container(single[group])
        assert job.run_dir.endswith(f"{group}={value.replace('/', '-')}")


@pytest.mark.slow
def test_job_that_calls_exit_fails_and_the_others_run(tmp_path):
    with mock.patch("rlzoo.launch.training.train_checked", side_effect=SystemExit(1)) as train:
        outcome = warm.run(tmp_path, "-m", "seed=0,1", small=False)
    assert outcome.code == 2 and "SystemExit: 1" in outcome.output, outcome.output
    assert train.call_count == 2


@pytest.mark.slow
@pytest.mark.heavy
def test_failed_job_of_joblib_fails_the_command(tmp_path):
    pytest.importorskip("hydra_plugins.hydra_joblib_launcher")
    launcher = ("--multirun", "hydra/launcher=joblib", "hydra.launcher.n_jobs=2")
    settings = [x for x in warm.TOY if not x.startswith("algo.updates")]
    jobs = ("algo=grpo,rlzoo.algos.RLOO", "algo.updates=0,2", f"run_dir={tmp_path}", "report=false")
    command = [sys.executable, "-m", "rlzoo", "run", *launcher, *settings, *jobs]
    result = subprocess.run(command, capture_output=True, text=True, timeout=240, cwd=warm.ROOT)
    assert result.returncode == 2 and "2 of the sweep's jobs failed" in result.stderr, result.stderr
    assert len([*tmp_path.glob("algo.updates=2,*/summary.json")]) == 2


@pytest.mark.slow
@pytest.mark.sweep("default")
@pytest.mark.parametrize(
    "direction, choose",
    [((), max), (("hydra.sweeper.direction=minimize",), min)],
    ids=["default", "minimize"],
)
def test_optuna_optimizes_the_best_validation_score(direction, choose, tmp_path):
    pytest.importorskip("hydra_plugins.hydra_optuna_sweeper")
    search = ("hydra.sweeper.n_trials=2", "hydra.sweeper.sampler.seed=0", "seed=range(0,1000)")
    outcome = warm.run(tmp_path, *OPTUNA, *warm.TOY, *search, *direction, small=False)
    assert outcome.code == 0, outcome.output
    scores = {json.loads(x.read_text())["val_reward_best"] for x in tmp_path.glob("*/summary.json")}
    assert len(scores) == 2
    assert OmegaConf.load(tmp_path / "optimization_results.yaml").best_value == choose(scores)


@pytest.mark.slow
def test_optuna_may_try_the_same_values_twice(tmp_path):
    pytest.importorskip("hydra_plugins.hydra_optuna_sweeper")
    with (
        mock.patch("rlzoo.run.run_one") as run_one,
        mock.patch("rlzoo.run.job_score", return_value=0.5),
    ):
        search = ("hydra.sweeper.n_trials=3", "algo=grpo,rlzoo.algos.RLOO")
        outcome = warm.run(tmp_path, *OPTUNA, *search, "sampler=rlzoo.samplers.GVM", small=False)
    assert outcome.code == 0, outcome.output
    assert len({call.args[0].run_dir for call in run_one.call_args_list}) == 3


@pytest.mark.parametrize(
    "columns, monitor, expected",
    [
        ("val/avg_at_8,val/reward", "val/avg_at_8", 0.5),
        ("val/avg_at_8,val/reward", None, 0.5),
        ("val/avg_at_8,val/file/avg_at_4", "val/file/avg_at_4", 0.7),
        ("loss,val/reward", "val/avg_at_8", 0.7),
        ("val/loss,loss", None, -0.4),
        ("loss,reward", "val/avg_at_8", None),
    ],
)
def test_score_of_a_job_is_its_best_after_training(columns, monitor, expected, tmp_path):
    rows = f"rollout_step,{columns}\n0,0.9,0.9\n1,0.5,0.6\n2,,\n3,0.4,0.7\n"
    (tmp_path / "metrics.csv").write_text(rows)
    cfg = {"run_dir": str(tmp_path), "datamodule": {"val_responses": 8}}
    cfg["callbacks"] = {"checkpoint": {"monitor": monitor}}
    assert best_score(OmegaConf.create(cfg)) == expected
