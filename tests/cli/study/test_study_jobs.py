"""How a study shares GPUs and cores among its runs, and how it stops them."""

import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import yaml

from rlzoo.cli.study import command as study
from rlzoo.cli.study.command import Job, read_study
from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.config.composition import compose_in_program
from rlzoo.logs import machine
from tests.helpers import warm
from tests.helpers.forked import Program

CGROUP_V1_FILES = ("memory.limit_in_bytes", "cpu.cfs_quota_us", "cpu.cfs_period_us")
STOPPED = """
import signal, subprocess
from rlzoo.cli.study.__main__ import stop_runs
run = subprocess.Popen(["sleep", "600"])
signal.signal(signal.SIGTERM, stop_runs)
try:
    signal.raise_signal(signal.SIGTERM)
except KeyboardInterrupt:
    print(run.wait())
"""


@pytest.mark.slow
def test_a_study_that_is_ended_ends_its_runs(tmp_path):
    script = tmp_path / "study.py"
    script.write_text(STOPPED)
    output, _ = Program(str(script), [], tmp_path / "output.txt").communicate(timeout=120)
    assert output == "-15\n"


def jobs_of(folder: Path, **variants: list[str]) -> list[Job]:
    folder.mkdir(exist_ok=True)
    (folder / "variants.yaml").write_text(yaml.safe_dump({"variants": variants}))
    return [Job(variant, 0) for variant in read_study(folder).variants]


def test_ctrl_c_in_a_run_ends_the_study(tmp_path, monkeypatch):
    calls = []

    def run(line, env, stdout, stderr):
        calls.append(line)
        return SimpleNamespace(returncode=130)

    monkeypatch.setattr(study, "subprocess", SimpleNamespace(run=run))
    jobs = jobs_of(tmp_path / "study", a=[], b=[], c=[])
    with pytest.raises(KeyboardInterrupt):
        study.run_all(jobs, tmp_path / "runs", 1, 3, lambda job, at: None)
    assert len(calls) == 1


def test_ctrl_c_in_a_study_waits_for_runs_with_a_message(tmp_path, monkeypatch, capsys):
    def run(line, env, stdout, stderr):
        os.kill(os.getpid(), signal.SIGINT)
        return SimpleNamespace(returncode=130)

    monkeypatch.setattr(study, "subprocess", SimpleNamespace(run=run))
    jobs = jobs_of(tmp_path / "study", a=[])
    with warm.process_kept(), pytest.raises(KeyboardInterrupt):
        signal.signal(signal.SIGINT, signal.default_int_handler)
        study.run_all(jobs, tmp_path / "runs", 1, 0, lambda *_: None)
    assert "Stopping once the current runs have saved" in capsys.readouterr().err


@pytest.mark.slow
def test_runs_share_the_gpus_that_the_study_may_use(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    one, two = jobs_of(tmp_path, one=["algo=grpo"], two=["trainer=gpu", "trainer.devices=2"])
    assert study.default_parallel([one.variant]) == 4
    assert study.default_parallel([one.variant, two.variant]) == 2
    servers = ["engine=vllm_server", "engine.servers=1", "engine.tensor_parallel=2"]
    assert study.max_devices([two.variant._replace(overrides=("trainer=gpu", *servers))]) == 3
    assert [study.slot_gpus(slot, 2, 2) for slot in (0, 1, 2)] == ["0,1", "2,3", "0,1"]
    assert study.slot_gpus(1, 2, 1) == "2"  # beside a run that has two
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    assert [study.slot_gpus(slot, 1, 1) for slot in (0, 3)] == ["4", "7"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "gpus", "processes"),
    [
        (["trainer=gpu8"], 8, (8, 1)),
        (["--config=run.yaml"], 4, (4, 2)),
        (["--config=run.yaml", "trainer.devices=2"], 2, (2, 2)),
        (["trainer=slurm"], 1, (1, 1)),  # the job step has fewer machines than the study
        (["trainer=nonsense"], 1, (1, 1)),
    ],
)
def test_run_and_evaluation_get_the_configured_gpus(
    overrides, gpus, processes, tmp_path, monkeypatch
):
    calls = []

    def run(line, env, stdout, stderr):
        calls.append((line[3:], env["CUDA_VISIBLE_DEVICES"].split(",")))
        return SimpleNamespace(returncode=0)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(study, "subprocess", SimpleNamespace(run=run))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("SLURM_NNODES", "4")
    Path("run.yaml").write_text("trainer: gpu\ntrainer.devices: 4\ntrainer.num_nodes: 2\n")
    (job,) = jobs_of(tmp_path, one=overrides)
    study.run_all([job], tmp_path / "runs", 1, 0, lambda *_: None, (), Evaluation((), (), {}))
    assert [len(visible) for _, visible in calls] == [gpus, gpus]
    assert study.default_parallel([job.variant]) == 8 // gpus
    monkeypatch.setenv("SLURM_NNODES", "1")
    trainer = compose_in_program([x for x in calls[1][0] if "trainer" in x], "evaluate").trainer
    assert (trainer.devices, trainer.num_nodes) == processes


@pytest.mark.linux
@pytest.mark.parametrize(
    ("membership", "folder", "limits"),
    [
        ("0::/system.slice/job_7/step_0", "system.slice/job_7", ("memory.max", "cpu.max")),
        ("4:memory:/slurm/job_7\n3:cpu,cpuacct:/slurm/job_7", "*/slurm/job_7", CGROUP_V1_FILES),
        # This is what a process sees from inside a container.
        ("4:memory:/docker/9f\n3:cpu,cpuacct:/docker/9f\n0::/", "*", CGROUP_V1_FILES),
    ],
)
def test_limits_of_slurm_and_docker(membership, folder, limits, tmp_path, monkeypatch):
    """In the process's own control group, or in one around it."""
    (tmp_path / "self").write_text(membership)
    contents = {"memory.max": "7000000000", "memory.limit_in_bytes": "7000000000"}
    contents |= {"cpu.max": "150000 100000", "cpu.cfs_quota_us": "150000"}
    for name in limits:
        place = tmp_path / folder.replace("*", name.partition(".")[0])
        place.mkdir(parents=True, exist_ok=True)
        (place / name).write_text(contents.get(name, "100000"))
    (tmp_path / "memory.max").write_text("max")
    monkeypatch.setattr(machine, "GROUPS", tmp_path)
    monkeypatch.setattr(machine, "MEMBERSHIP", tmp_path / "self")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    (job,) = jobs_of(tmp_path, one=["algo=grpo"])
    assert (machine.machine_bytes(), machine.available_cores()) == (7_000_000_000, 2)
    assert study.default_parallel([job.variant]) == 2
    (tmp_path / "self").write_text("0::/")
    assert machine.available_cores() == 8
