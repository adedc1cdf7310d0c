"""Whole runs, as a user starts them: determinism, resume and failures."""

import signal
import subprocess
from pathlib import Path

import pytest

from rlzoo.logs.loggers import read_rows
from tests.helpers import warm
from tests.loop.whole_runs import (
    ONLY_TRAINING,
    SMALL,
    UNIFORM,
    assert_same_run,
    finish,
    killed_after,
    run,
    start,
    summary_of,
    wait_for,
    weights,
)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The small GVM-GRPO run, uninterrupted."""
    run_dir = tmp_path_factory.mktemp("runs") / "reference"
    run(run_dir, *SMALL)
    return run_dir


def test_a_run_directory_explains_itself(reference):
    for name in ("config.yaml", "environment.json", "metrics.csv", "ledger.csv"):
        assert (reference / name).stat().st_size > 0
    summary = summary_of(reference)
    assert summary["responses"] == 128
    assert summary["pilot_share"] == 0  # all pilots have trained
    steps = len(read_rows(reference / "metrics.csv")) - 1  # the first row is a validation
    assert summary["updates"] == 2 * steps
    assert 0 < summary["planning_share"] < 1
    assert {
        "val_avg_at_8_first",
        "val_avg_at_8_last",
        "val_avg_at_8_best",
        "tokens",
        "seconds",
    } <= (summary.keys())
    assert (reference / "policy" / "config.json").exists()
    assert list((reference / "tensorboard").glob("events*"))


def test_the_same_seed_gives_the_same_run_to_the_last_digit(reference, tmp_path):
    """Whether checkpoints are written at once or from a thread."""
    run(tmp_path / "thread", *SMALL, "callbacks.checkpoint.asynchronous=true")
    assert_same_run(tmp_path / "thread", reference)
    assert not list((tmp_path / "thread" / "checkpoints").glob("*.partial"))


def test_another_seed_gives_another_run(reference, tmp_path):
    small = [option for option in SMALL if not option.startswith("limits")]
    run(tmp_path / "other", *small, *ONLY_TRAINING, "limits.max_responses=1", "seed=1")
    (other,) = read_rows(tmp_path / "other" / "metrics.csv")
    first = read_rows(reference / "metrics.csv")[1]
    assert other["rollout_step"] == first["rollout_step"] and other["tokens"] != first["tokens"]


def test_killed_and_interrupted_run_resumes_equally(reference, tmp_path):
    run_dir, again = tmp_path / "stopped", (*SMALL, "ckpt_path=last")
    killed_after(1, run_dir, *SMALL)
    process = start(run_dir, *again)
    wait_for(run_dir / "rollouts" / "step_000002.parquet", process)
    process.send_signal(signal.SIGINT)
    output = finish(process, expected=130)
    assert "ckpt_path=last" in output and "Traceback" not in output
    run(run_dir, *again)
    assert_same_run(run_dir, reference)
    assert summary_of(run_dir)["prompts"] == summary_of(reference)["prompts"]


@pytest.mark.heavy
def test_run_killed_after_every_boundary_resumes_equally(reference, tmp_path):
    run_dir, options = tmp_path / "killed", SMALL
    for step in (1, 2, 3):  # inside an epoch, at its end, inside the next
        killed_after(step, run_dir, *options)
        options = (*SMALL, "ckpt_path=last")
    run(run_dir, *options)
    assert_same_run(run_dir, reference)


def test_dynamic_sampling_pays_for_what_it_throws_away(tmp_path):
    small = [o for o in UNIFORM if not o.startswith("sampler")]
    run(tmp_path / "dapo", *small, *ONLY_TRAINING, "algo=dapo", "limits.max_responses=64")
    rows = read_rows(tmp_path / "dapo" / "metrics.csv")
    drawn = [int(row["num_rollouts"]) for row in rows]
    assert max(int(row["rounds"]) for row in rows) > 1 and max(drawn) > 32
    assert summary_of(tmp_path / "dapo")["responses"] == sum(drawn)


def test_correct_rollouts_are_data_for_supervised_training(reference, tmp_path):
    run(
        tmp_path / "sft",
        "algo=sft",
        "num_threads=1",
        "data.num_val=16",
        f"datamodule.rollouts={reference / 'rollouts'}",
        "datamodule.batch_size=8",
        "datamodule.updates_per_step=2",
        "limits.max_responses=null",
        "limits.max_updates=4",
    )
    assert summary_of(tmp_path / "sft")["updates"] == 4


def test_gradients_that_are_not_finite_stop_the_run_with_a_word(tmp_path):
    output = run(
        tmp_path / "nan",
        *warm.TOY,
        "lr=1e30",
        "algo.max_skipped_updates=1",
        "algo.passes=4",
        expected=2,
    )
    assert "algo.max_skipped_updates=1" in output and "Traceback" not in output


def test_full_disk_keeps_the_last_checkpoint(tmp_path):
    options = warm.TOY
    disk = tmp_path / "disk"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", str(disk)]
    if subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("a small disk can only be made by root")
    try:  # one checkpoint of 11 MB fits, the next one beside it does not
        output = run(disk / "run", *options, expected=2)
        assert "The disk is full" in output and "The last checkpoint is " in output
        subprocess.run(["mount", "-o", "remount,size=64m", str(disk)], check=True)
        run(disk / "run", *options, "ckpt_path=last")
        run(tmp_path / "whole", *options)
        assert_same_run(disk / "run", tmp_path / "whole")
    finally:
        subprocess.run(["umount", "-l", str(disk)], check=True)


def test_killed_ppo_resumes_to_equal_actor_and_critic(tmp_path):
    options = (*warm.TOY, *ONLY_TRAINING, "report=false", "limits.max_responses=48")
    options += ("algo=ppo", "algo.critic_warmup=1")
    run(tmp_path / "whole", *options)
    killed = tmp_path / "killed"
    process = start(killed, *options)
    wait_for(killed / "checkpoints" / "last.ckpt", process)
    process.send_signal(signal.SIGKILL)
    process.communicate()
    run(killed, *options, "ckpt_path=last")
    assert_same_run(killed, tmp_path / "whole")
    assert any(name.startswith("critic.") for name in weights(killed))
