"""What a process concludes from its launcher's variables, and launches that cannot work."""

import json
import os
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.fabric.utilities.rank_zero import rank_zero_only
from lightning.pytorch.plugins.environments import (
    KubeflowEnvironment,
    LightningEnvironment,
    SLURMEnvironment,
    TorchElasticEnvironment,
)
from omegaconf import OmegaConf
from torch.distributed import TCPStore

from rlzoo.callbacks import RankWatch, rank_watch
from rlzoo.config.composition import flags_first
from rlzoo.errors import UserError
from rlzoo.utils import run_names
from rlzoo.utils.cluster import cluster_plugins, is_first, launcher_settings, log_name
from rlzoo.utils.launch_checks import check_launcher, check_processes
from rlzoo.utils.run_names import job_name, run_name
from tests.helpers import warm
from tests.helpers.forked import Program, Ranks

LAUNCHERS = ("SLURM_", "TORCHELASTIC_", "MASTER_", "RLZOO_RUN_NAME", "NODE_RANK", "GROUP_RANK")
LAUNCHERS += ("RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "WORLD_SIZE")

JOB = {"SLURM_JOB_ID": "1234", "SLURM_JOB_NAME": "mine", "SLURM_NTASKS": "2", "SLURM_NNODES": "2"}
JOB |= {"SLURM_NTASKS_PER_NODE": "1", "SLURM_PROCID": "0"}  # a batch script is a PROCID too
TASK = JOB | {"SLURM_STEP_ID": "7", "SLURM_PROCID": "1", "SLURM_LOCALID": "0", "SLURM_NODEID": "1"}
SHELL = {"SLURM_JOB_NAME": "bash", "SLURM_NTASKS": "1"}  # srun --pty bash
PTY = TASK | {"SLURM_JOB_NAME": "zsh", "SLURM_PTY_PORT": "4000", "SLURM_PROCID": "0"}
TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
MASTER = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
PYTORCHJOB = MASTER | {"RANK": "1", "WORLD_SIZE": "2"}
DEEPSPEED = PYTORCHJOB | {"LOCAL_RANK": "1"}


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(rank_zero_only, "rank", 7)
    for name in list(os.environ):
        if name.startswith(LAUNCHERS):
            monkeypatch.delenv(name)
    monkeypatch.setenv("RLZOO_RUN_NAME", "")  # so that what a test sets is taken back
    monkeypatch.delenv("RLZOO_RUN_NAME")


def launched(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.mark.slow
@pytest.mark.parametrize(
    "variables, log",
    [
        ({}, "log.txt"),
        ({"LOCAL_RANK": "1"}, "log.rank1.txt"),
        ({"NODE_RANK": "1"}, "log.node1.rank0.txt"),
        ({"NODE_RANK": "1", "LOCAL_RANK": "3"}, "log.node1.rank3.txt"),
        (TORCHRUN | {"RANK": "0", "LOCAL_RANK": "0"}, "log.txt"),
        (TORCHRUN | {"RANK": "9", "LOCAL_RANK": "1"}, "log.rank9.txt"),
        (TASK, "log.rank1.txt"),
        (TASK | {"SLURM_PROCID": "0"}, "log.txt"),
        (TASK | TORCHRUN | {"RANK": "3"}, "log.rank3.txt"),  # srun torchrun
        (TASK | TORCHRUN | {"RANK": "0"}, "log.txt"),
        (TASK | SHELL | {"LOCAL_RANK": "1", "SLURM_PROCID": "0"}, "log.rank1.txt"),
        (PTY | {"LOCAL_RANK": "1"}, "log.rank1.txt"),
        (TASK | {"RANK": "0", "WORLD_SIZE": "1"}, "log.rank1.txt"),  # set in the batch script
        (
            TASK | {"SLURM_JOB_NAME": "bash"},
            "log.rank1.txt",
        ),  # srun bash job.sh
    ],
)
def test_every_process_has_its_own_log(monkeypatch, variables, log):
    launched(monkeypatch, variables)
    assert log_name() == log
    assert is_first() == (log == "log.txt")


@pytest.mark.slow
@pytest.mark.parametrize(
    "variables, environment, rank",
    [
        ({}, LightningEnvironment, 0),
        ({"RANK": "0", "WORLD_SIZE": "1"}, LightningEnvironment, 0),
        ({"SLURM_PROCID": "3"}, LightningEnvironment, 0),  # a run of its own in each task
        (TASK, SLURMEnvironment, 1),
        (TASK | {"RANK": "0"}, SLURMEnvironment, 1),
        (TASK | {"SLURM_NTASKS": "1", "SLURM_PROCID": "0"}, LightningEnvironment, 0),
        (TASK | DEEPSPEED | TORCHRUN, TorchElasticEnvironment, 1),  # srun torchrun
        (DEEPSPEED, TorchElasticEnvironment, 1),
        (PYTORCHJOB, KubeflowEnvironment, 1),
    ],
)
def test_lightning_takes_the_rank_of_the_launcher(monkeypatch, variables, environment, rank):
    launched(monkeypatch, variables)
    (chosen,) = cluster_plugins()
    assert type(chosen) is environment and chosen.global_rank() == rank
    assert rank_zero_only.rank == rank and is_first() == (rank == 0)
    assert not getattr(chosen, "auto_requeue", False)  # rlzoo does it, between rollout steps


@pytest.mark.slow
@pytest.mark.parametrize(
    "variables, devices, nodes, words",
    [
        ({"LOCAL_RANK": "1"}, 1, 1, ["LOCAL_RANK=1", "Unset"]),
        ({"RANK": "1"}, 1, 1, ["RANK=1"]),
        ({"RANK": "0", "WORLD_SIZE": "2"}, 1, 1, ["WORLD_SIZE=2"]),
        ({"NODE_RANK": "1"}, 1, 1, ["NODE_RANK=1"]),
        ({"GROUP_RANK": "1"}, 2, 1, ["GROUP_RANK=1"]),
        ({"LOCAL_RANK": "0"}, 2, 1, ["WORLD_SIZE=", "MASTER_PORT is not set"]),
        (DEEPSPEED | {"RANK": "x"}, 2, 1, ["RANK=x"]),
        (PYTORCHJOB, 2, 1, ["RANK=1 without LOCAL_RANK", "torchrun"]),
        ({"OMPI_COMM_WORLD_SIZE": "2"}, 1, 1, ["mpirun started 2 processes", "torchrun"]),
        ({}, 1, 2, ["MASTER_PORT is not set", "MASTER_ADDR is not set", "NODE_RANK is not set"]),
        (PYTORCHJOB, 1, 2, ["run_dir=DIRECTORY"]),
        (MASTER | {"NODE_RANK": "1"}, 1, 2, ["run_dir=DIRECTORY"]),
    ],
)
def test_variables_of_no_launcher_are_refused(monkeypatch, variables, devices, nodes, words):
    launched(monkeypatch, variables)
    with pytest.raises(UserError) as caught:
        check_launcher(devices, nodes, f"outputs/{run_name()}")
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize(
    "variables, devices, nodes",
    [
        ({"LOCAL_RANK": "0", "NODE_RANK": "0"}, 1, 1),  # AzureML and others set these
        (PYTORCHJOB, 1, 2),
        (DEEPSPEED, 2, 1),
        (MASTER | {"NODE_RANK": "1"}, 4, 2),
        (TASK | {"SLURM_NTASKS": "1", "SLURM_NNODES": "1"}, 8, 1),  # one task, whose ranks we start
    ],
)
def test_variables_that_fit_the_configuration_are_accepted(monkeypatch, variables, devices, nodes):
    launched(monkeypatch, variables)
    check_launcher(devices, nodes, "mine")


def test_a_notebook_cannot_start_several_processes(monkeypatch):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    check_launcher(1, 1)
    with pytest.raises(UserError, match="trainer.devices=2: a notebook .* in a terminal"):
        check_launcher(2, 1)


def test_runs_that_start_in_the_same_second_have_two_directories(monkeypatch):
    monkeypatch.setattr(run_names, "datetime", Clock("day/time"))
    assert [run_name() for _ in range(3)] == ["day/time", "day/time-2", "day/time-3"]


def test_run_gets_a_name_if_outputs_is_a_broken_link(monkeypatch, tmp_path):
    monkeypatch.setattr(run_names, "datetime", Clock("day/time"))
    (tmp_path / "outputs").symlink_to(tmp_path / "purged")
    assert run_name() == "day/time"


def test_a_slurm_job_names_the_run_after_itself(monkeypatch):
    launched(monkeypatch, TASK)
    assert run_name() == "slurm-1234-7"


def test_a_shell_in_a_slurm_job_names_runs_by_the_time(monkeypatch):
    launched(monkeypatch, TASK | SHELL)
    assert not run_name().startswith("slurm")


def test_processes_of_torchrun_keep_the_run_name_of_rank_0(monkeypatch):
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)  # as the agent's
    here = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port)}
    here |= {"TORCHELASTIC_USE_AGENT_STORE": "True"}
    names = []
    for rank, time in (("0", "first"), ("1", "second"), ("0", "third")):
        launched(monkeypatch, TORCHRUN | here | {"RANK": rank})
        monkeypatch.setattr(run_names, "datetime", Clock(time))
        names.append(run_name())
    assert names == ["first"] * 3


class Clock:
    def __init__(self, time: str) -> None:
        self.time = time

    def now(self) -> Clock:
        return self

    def strftime(self, pattern: str) -> str:
        return self.time


@pytest.mark.parametrize(
    "variables, devices, nodes, words",
    [
        (TORCHRUN, 1, 1, ["torchrun started 2", "devices=1", "--nproc-per-node"]),
        (TORCHRUN, 1, 2, ["2 on this node", "num_nodes=2"]),
        (TASK, 2, 1, ["2 tasks (1 on each of 2 nodes)", "devices=2", "trainer=slurm"]),
        (JOB, 1, 2, ["2 tasks", "Put srun before"]),
        (JOB | {"SLURM_STEP_ID": "-5"}, 1, 2, ["Put srun before"]),  # a batch script from 26.11 on
        ({k: v for k, v in TASK.items() if "PER_NODE" not in k} | {"SLURM_NNODES": "1"}, 2, 1,
         ["--ntasks-per-node (not --ntasks)"]),
    ],
)  # fmt: skip
def test_a_world_of_another_size_than_the_launchers_is_refused(
    monkeypatch, variables, devices, nodes, words
):
    launched(monkeypatch, variables)
    trainer = {"devices": devices, "num_nodes": nodes}
    trainer["accelerator"] = "cpu"
    with pytest.raises(UserError) as caught:
        check_processes(OmegaConf.create(trainer), sweep=False)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize("variables", [TORCHRUN, TASK])
def test_a_world_of_the_launchers_size_is_accepted(monkeypatch, variables):
    launched(monkeypatch, variables)
    devices = 2 if variables is TORCHRUN else 1
    trainer = {"devices": devices, "num_nodes": 2 // devices}
    check_processes(OmegaConf.create(trainer | {"accelerator": "cpu"}), sweep=False)


@pytest.mark.parametrize("variables", [JOB, JOB | {"SLURM_STEP_ID": "-5"}])
def test_a_batch_job_named_interactive_needs_no_srun(monkeypatch, variables):
    launched(monkeypatch, variables)
    with pytest.raises(UserError, match="SLURM_JOB_NAME=interactive"):
        check_launcher(1, 2)
    monkeypatch.setenv("SLURM_JOB_NAME", "interactive")
    check_launcher(1, 1)


def rlzoo(*arguments: str, cwd: Path, **variables: str) -> tuple[int, str]:
    """The exit code of a program in a process of its own, and what it said."""
    environment = os.environ | variables
    program = Program("rlzoo.run", arguments, cwd / "said.txt", cwd=cwd, variables=environment)
    output, _ = program.communicate(timeout=240)
    return program.returncode, output


def refused(*arguments: str, cwd: Path, **variables: str) -> str:
    code, output = rlzoo(*arguments, cwd=cwd, **variables)
    assert code == 2 and "Traceback" not in output, output
    assert not list(cwd.rglob("config.yaml"))  # nothing was begun
    return output


@pytest.mark.slow
def test_a_port_that_another_program_listens_on_is_named(tmp_path):
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = str(other.getsockname()[1])
        output = refused("trainer.devices=2", "strategy=ddp", cwd=tmp_path, MASTER_PORT=port)
    assert f"Port {port}" in output and "Set MASTER_PORT to a free port" in output


def test_a_second_run_accepts_the_port_of_its_own_group(monkeypatch):
    store = TCPStore("127.0.0.1", 0, 1, is_master=True)
    launched(monkeypatch, TASK | {"SLURM_PROCID": "0", "MASTER_PORT": str(store.port)})
    trainer = {"devices": 1, "num_nodes": 2, "accelerator": "cpu"}
    with pytest.raises(UserError, match="in use"):
        check_processes(trainer, sweep=False)
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        check_processes(trainer, sweep=False)
    finally:
        torch.distributed.destroy_process_group()


@pytest.mark.slow
def test_where_there_are_no_gpus_it_is_said_why(tmp_path):
    output = refused("trainer=gpu", cwd=tmp_path)
    reason = "no NVIDIA driver" if torch.backends.cuda.is_built() else "torch"
    assert f"trainer.accelerator=gpu: {reason}" in output and "trainer=cpu" in output


@pytest.mark.slow
def test_a_sweep_of_runs_with_several_local_processes_is_refused(tmp_path):
    output = refused("--multirun", "seed=0,1", "trainer.devices=2", cwd=tmp_path)
    assert "--multirun doesn't support multiple processes" in output and "submitit" in output


@pytest.mark.slow
def test_several_machines_without_a_launcher_need_run_dir(tmp_path):
    output = refused("trainer.num_nodes=2", cwd=tmp_path, **MASTER, NODE_RANK="0")
    assert "run_dir=DIRECTORY" in output


@pytest.mark.slow
def test_number_of_torchrun_processes_is_checked(tmp_path):
    ranks = Ranks("rlzoo.run", [f"run_dir={tmp_path / 'run'}"], tmp_path / "said.txt")
    assert ranks.wait(timeout=240) == 2
    said = "rlzoo: torchrun started 2 processes (2 on this node)"
    assert ranks.communicate()[0].count(said) == 2


@pytest.mark.slow
def test_sweep_continues_after_a_refused_job(tmp_path):
    small = ("num_threads=1", "data.num_train=16", "data.num_val=2", "sampler=uniform")
    small += ("datamodule.prompts_per_epoch=4", "datamodule.responses_per_prompt=4")
    small += ("datamodule.responses_per_step=16", "limits.max_responses=16", "report=false")
    small += ("datamodule.max_response_tokens=4", "logger=csv")
    small += ("callbacks.validation=null", "callbacks.export=null")
    varied = ("seed=0,1", "algo.updates=0,2")
    code, output = rlzoo(*small, "--multirun", *varied, cwd=tmp_path)
    assert code == 2 and "Traceback" not in output, output
    summary = output[output.index("2 of the sweep's jobs failed") :]
    (sweep,) = (tmp_path / "outputs").glob("*/*")
    for seed in (0, 1):
        assert f"{sweep.name}/algo.updates=0,seed={seed}: algo.updates" in summary
        job = sweep / f"algo.updates=2,seed={seed}"
        assert f"seed: {seed}\n" in (job / "config.yaml").read_text()
        assert json.loads((job / "summary.json").read_text())["responses"] == 16
        assert (job / "log.txt").read_text().count("engine=auto selected") == 1  # its own alone


@pytest.mark.parametrize(
    "overrides, name",
    [
        ("algo=grpo,seed=1", "algo=grpo,seed=1"),
        ("", "3"),
        ("data.path=/a/b.json", "3_data.path=-a-b.json"),
        ("a" * 300, "3_" + "a" * 200),
        ("é" * 200, "3_" + "é" * 100),
    ],
)
def test_a_jobs_folder_has_a_name_that_a_file_system_takes(overrides, name):
    assert job_name(3, overrides) == name


def test_flags_may_stand_between_overrides():
    given = ["lr=1", "--config-dir", "mine", "--multirun", "seed=0,1", "--info", "config", "a=b"]
    ordered = ["--config-dir", "mine", "--multirun", "--info", "config", "lr=1", "seed=0,1", "a=b"]
    assert flags_first(given) == ordered


@pytest.mark.slow
def test_a_rank_that_another_program_left_does_not_replace_a_run(monkeypatch, tmp_path):
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "metrics.csv").write_text("of an earlier run")
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert "LOCAL_RANK=1" in warm.refused(run_dir)
    assert [path.read_text() for path in run_dir.iterdir()] == ["of an earlier run"]


def test_store_of_a_dead_first_rank_is_not_asked():
    """PyTorch would print a stack trace of C++ below the run's own message."""
    asked = []
    watch = RankWatch()
    watch.store = SimpleNamespace(check=asked.extend)
    assert not watch.has_given_reason(0) and not watch.has_given_reason(1)
    assert asked == ["beat/1"]


def test_ranks_that_were_suspended_together_blame_none(monkeypatch):
    """By SLURM, or a laptop's lid: the first to wake sees no sign of the others yet."""
    now, blamed, passing = [0.0], [], iter([1.0, 1.0, 900.0, 1.0, 1.0, None])
    watch = RankWatch()
    watch.names, watch.rank = ["rank 0", "rank 1"], 0

    def wait(seconds):
        passed = next(passing)
        now[0] += passed or 0.0
        return passed is None

    watch.done = SimpleNamespace(wait=wait)
    watch.store = SimpleNamespace(set=lambda key, word: None, check=lambda keys: False)
    monkeypatch.setattr(rank_watch, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(watch, "last_heartbeat", lambda other: f"{min(now[0], 2.0)}|1|drawing")
    monkeypatch.setattr(watch, "stop", blamed.append)
    watch.watch()
    assert blamed == []


@pytest.mark.parametrize("variables, devices", [(TORCHRUN, 2), (TASK, 1)])
def test_launcher_gives_the_numbers_of_devices_and_nodes(monkeypatch, variables, devices):
    launched(monkeypatch, variables)
    assert launcher_settings() == {"trainer.devices": devices, "trainer.num_nodes": 2 // devices}
