"""Whole runs on a simulated GPU: every algorithm, and every command that computes on one."""

import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import yaml
from safetensors.torch import load_file

import rlzoo.export.__main__
from tests.evaluation.evaluations import ASKED
from tests.evaluation.evaluations import passed as evaluate
from tests.helpers import forked, warm, zoo
from tests.helpers.torchrun import variables_of_rank
from tests.loop.supervised.sft_runs import SMALL as SUPERVISED
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import QUICK, short_rows, train
from tests.simulated_gpu.waits import counting_waits

pytestmark = pytest.mark.slow

ALWAYS_TRAINS = ("algo=reinforce", "algo.rejected=zero")  # also where no response is correct
EXACT = ("trainer.precision=32-true", *ALWAYS_TRAINS)
AHEAD = ("datamodule.prompts_per_epoch=8", "limits.max_responses=16")  # a step is drawn ahead
EVALUATION = (
    *ASKED,
    "eval.arithmetic.data.num_test=2",
    "k=2",
    "max_response_tokens=4",
    "engine=transformers",
    "trainer.accelerator=gpu",
)


# --- beside vLLM ----------------------------------------------------------------------------------


def test_run_beside_vllm_waits_rarely_for_the_gpu(tmp_path):
    """vLLM leaves a default group that takes CUDA tensors only."""
    run_on_simulated_gpu(train_beside_nccl, tmp_path)
    assert (tmp_path / "run/policy/model.safetensors").exists()
    assert torch.load(tmp_path / "run/checkpoints/last.ckpt", "cpu", weights_only=True)
    # The first two weight syncs are checked, and the last step is validated.
    _, _, third, _ = yaml.safe_load((tmp_path / "waits.yaml").read_text())
    # `torch.save` waits for each tensor that it writes.
    waits = [count for line, count in third.items() if "checkpoint_files.py" not in line]
    assert 0 < sum(waits) <= 41, f"one more wait for the GPU a rollout step: {third}"


@counting_waits()
def train_beside_nccl(folder: Path) -> None:
    dist.init_process_group("nccl", f"file://{folder}/store", rank=0, world_size=1)
    waits = "+callbacks.waits._target_=tests.simulated_gpu.callbacks.WriteSynchronizations"
    counting = (waits, f"+callbacks.waits.file={folder / 'waits.yaml'}")
    train(folder / "run", "limits.max_responses=32", *ALWAYS_TRAINS, *counting)


# --- algorithms and options -----------------------------------------------------------------------


def train_briefly(run_dir: Path, *overrides: str) -> None:
    with short_rows():
        train(run_dir, *QUICK, *overrides)


@pytest.mark.sweep("grpo")  # In CI, test_offload.py and test_out_of_memory.py train PPO.
@pytest.mark.parametrize("algorithm", zoo.NAMES)
def test_every_algorithm_trains(algorithm, tmp_path):
    teacher = ["algo.teacher=tiny"] if algorithm == "opd" else []
    run_on_simulated_gpu(train_briefly, tmp_path, f"algo={algorithm}", *teacher)


@pytest.mark.sweep("+model.lora.r=4")
@pytest.mark.parametrize(
    "overrides",
    [
        ("+model.lora.r=4",),
        ("algo.kl_coef=0.1",),
        ("algo.kl_coef=0.1", "algo.kl_in=reward", "algo.tis_cap=2", "algo.entropy_coef=0.01"),
        ("model.gradient_checkpointing=true",),
        ("model.attention=sdpa",),
        ("trainer.precision=32-true",),
        ("trainer.precision=bf16-true",),
        ("algo=ppo", "algo.critic=separate"),
        ("algo=opd", "algo.teacher=tiny", "algo.divergence=reverse"),
        ("algo=grpo", "algo.teacher=tiny", "algo.teacher_coef=0.1", "algo.tis_cap=2"),
        ("sampler=gvm", "sampler.pilots=2"),
        ("sampler=gvm", "sampler.pilots=2", "sampler.norm_of=full"),
        ("sampler=auto",),
        (*AHEAD, "engine=transformers_process", "pipeline=one_step", "algo.tis_cap=2"),
    ],
    ids=" ".join,
)
def test_every_option_of_training_works(overrides, tmp_path):
    run_on_simulated_gpu(train_briefly, tmp_path, *ALWAYS_TRAINS, *overrides)


def test_supervised_training_works(tmp_path):
    run_on_simulated_gpu(train_supervised, tmp_path)


def train_supervised(folder: Path) -> None:
    with short_rows():
        warm.passed(folder, "trainer=gpu", *SUPERVISED, "limits.max_updates=2", small=False)


def test_training_on_the_cpu_leaves_the_gpu_idle(tmp_path):
    run_on_simulated_gpu(train_on_cpu, tmp_path)


def train_on_cpu(folder: Path) -> None:
    """With engine=auto, as `make run`."""
    output = train(folder, *QUICK, "trainer=cpu", "engine=auto")
    log = (folder / "log.txt").read_text()
    assert "engine=auto selected engine=transformers (training is on the CPU" in log, output


# --- replay, resume, evaluation, export -----------------------------------------------------------


@pytest.mark.heavy
def test_replay_trains_while_the_engine_sleeps(tmp_path):
    run_on_simulated_gpu(replay_and_resume, tmp_path)


def replay_and_resume(folder: Path) -> None:
    sleeps = "+callbacks.sleeps._target_=tests.simulated_gpu.callbacks.CheckEngineSleeps"
    train(folder / "run", *ALWAYS_TRAINS, sleeps)
    train(folder / "run", *ALWAYS_TRAINS, sleeps, "ckpt_path=last", "limits.max_responses=16")
    replayed = (f"replay={folder / 'run/rollouts'}", "limits.max_responses=null")
    train(folder / "replay", *ALWAYS_TRAINS, sleeps, *replayed)


def train_exactly(run_dir: Path, *overrides: str) -> None:
    with short_rows():
        train(run_dir, *EXACT, *overrides)


@pytest.fixture(scope="module")
def run_on_one_gpu(tmp_path_factory):
    run_dir = tmp_path_factory.mktemp("one_gpu") / "run"
    run_on_simulated_gpu(train_exactly, run_dir)
    return run_dir


def test_a_checkpoint_is_exported_and_evaluated(run_on_one_gpu, tmp_path):
    run_on_simulated_gpu(export_and_evaluate, run_on_one_gpu, tmp_path)


def export_and_evaluate(run_dir: Path, folder: Path) -> None:
    command = ["rlzoo.export", f"{run_dir}/checkpoints/last.ckpt", f"{folder}/policy"]
    with mock.patch.object(sys, "argv", command):
        rlzoo.export.__main__.main()
    evaluate(*EVALUATION, f"model={folder}/policy", f"run_dir={folder}/evaluation")


# --- several GPUs ---------------------------------------------------------------------------------


def test_two_gpus_train_the_policy_of_one_and_evaluate_it(run_on_one_gpu, tmp_path):
    run_on_simulated_gpu(train_and_evaluate_on_a_rank, forked.free_port(), tmp_path, ranks=2)
    runs = (run_on_one_gpu, tmp_path / "two")
    one, two = (load_file(run_dir / "policy/model.safetensors") for run_dir in runs)
    for name, weight in one.items():
        torch.testing.assert_close(two[name], weight, rtol=1e-5, atol=1e-6, msg=name)


def train_and_evaluate_on_a_rank(rank: int, port: int, folder: Path) -> None:
    os.environ |= variables_of_rank(rank, port)
    train_exactly(folder / "two", "trainer.devices=2")
    evaluate(*EVALUATION, "trainer.devices=2", "model=tiny", f"run_dir={folder}/evaluation")
