"""Strategies over the exchange of a device (gloo, nccl), in bf16-mixed: an update is that of
float32 on a CPU but for its rounding, and a run saves, is exported and goes on."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import Tensor

from rlzoo.models.policy import load_policy
from tests.conftest import make_tiny_model
from tests.helpers.devices import CUDA, TWO_GPUS
from tests.helpers.forked import free_port
from tests.helpers.forked_popen import ForkedPopen
from tests.loop.whole_runs import ROOT, finish, start, start_anew, summary_of
from tests.strategies.loading import write_policy
from tests.strategies.on_device import CASE, EXCHANGED, TRIED
from tests.strategies.steps import Case, one_step, policy_folder

pytestmark = pytest.mark.deepspeed
SLOW = pytest.param("cpu", marks=pytest.mark.slow)  # tests/strategies/test_steps.py has two ranks
RUN = (
    *("sampler=uniform", "engine=transformers", "val_every=0", "callbacks.validation=null"),
    *("datamodule.prompts_per_epoch=8", "datamodule.responses_per_prompt=2"),
    *("datamodule.responses_per_step=16", "algo.updates=2", "algo.kl_coef=1e-3"),
    "trainer.precision=bf16-mixed",
)
ON_A_GPU = ("trainer=gpu", "reward.parts.accuracy.num_workers=1")
ON_A_CPU = (
    *("trainer=cpu", "num_threads=1", "report=false", "reward=tests.helpers.toy_runs.varied"),
    *("datamodule.max_response_tokens=4", "datamodule.temperature=2"),
)


def found_by(ranks: int, device: str, folder: Path) -> tuple[dict[str, dict[str, Tensor]], list]:
    """What `on_device` leaves."""
    policy_folder(folder, tied=False)
    run_ranks("tests.strategies.on_device", ranks, device, folder)
    return torch.load(folder / "found.pt")


def run_ranks(module: str, ranks: int, device: str, folder: Path) -> None:
    """Runs a module in processes of their own. They are forks only on a CPU: CUDA allows none."""
    popen = ForkedPopen if device == "cpu" else subprocess.Popen
    shared = {"DS_ACCELERATOR": "cpu"} if device == "cpu" else {}
    shared |= {"TORCHELASTIC_RUN_ID": "test", "MASTER_ADDR": "127.0.0.1", "GROUP_RANK": "0"}
    shared |= {"MASTER_PORT": str(free_port()), "OMP_NUM_THREADS": "1"}
    shared |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(ranks))
    command = [sys.executable, "-m", module, str(folder), device]
    said = [folder / f"said.{rank}.txt" for rank in range(ranks)]
    processes = []
    for rank, file in enumerate(said):
        variables = os.environ | shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)}
        with file.open("w") as out:
            streams = {"stdout": out, "stderr": subprocess.STDOUT}
            processes.append(popen(command, cwd=ROOT, env=variables, **streams))
    codes = [process.wait(timeout=300) for process in processes]
    assert not any(codes), "".join(file.read_text()[-3000:] for file in said)


def check(ranks: int, device: str, folder: Path, record_property) -> None:
    found, sizes = found_by(ranks, device, folder)
    exact = one_step(Case("grpo", changes=CASE.changes), "auto", 1, folder)
    policy = dict(make_tiny_model(spread=0.1).named_parameters())
    moved = lambda of: torch.cat([(of[n].cpu() - p).flatten() for n, p in policy.items()]).detach()  # noqa: E731
    for name in TRIED:
        ours, theirs = moved(found[name]), moved(exact)
        cosine = float(torch.cosine_similarity(ours, theirs, dim=0))
        record_property(f"{name}_cosine", cosine)
        assert cosine > 0.999 and float(ours.norm() / theirs.norm()) == pytest.approx(1, abs=0.02)
        assert found[name]["ref_kl"] < 1e-7
        norms = found[name]["head_norms"], exact["head_norms"]
        torch.testing.assert_close(*norms, rtol=0.02, atol=1e-5)
    assert sizes == ranks * [EXCHANGED[device]]


@pytest.mark.parametrize("device", [CUDA])  # On a CPU, the next test takes its path.
def test_one_rank_makes_the_update_of_float32(device, tmp_path, record_property):
    check(1, device, tmp_path, record_property)


@pytest.mark.parametrize("device", [SLOW, TWO_GPUS])
def test_two_ranks_make_the_update_of_float32(device, tmp_path, record_property):
    check(2, device, tmp_path, record_property)


@pytest.mark.parametrize("device", [TWO_GPUS])  # tests/simulated_gpu has it without them
def test_fsdp_puts_only_shards_on_the_gpus(device, tmp_path, record_property):
    write_policy(tmp_path)
    run_ranks("tests.strategies.loading", 2, device, tmp_path)
    for name, size in json.loads((tmp_path / "bytes.0.json").read_text()).items():
        record_property(f"{name}_mb", size / 1e6)


@pytest.mark.parametrize(
    "device, strategy",
    [
        pytest.param("cpu", "deepspeed_zero2", marks=pytest.mark.slow),  # test_resume.py
        *(
            pytest.param("cuda", name, marks=CUDA.marks)
            for name in ("ddp", "deepspeed_zero2", "deepspeed_zero3", "fsdp")
        ),
    ],
)
def test_a_run_of_one_rank_is_saved_exported_and_goes_on(device, strategy, tmp_path):
    there = ON_A_GPU if device == "cuda" else ON_A_CPU
    options = (*there, *RUN, f"strategy={strategy}")
    begin = start_anew if device == "cuda" else start
    for steps, more in ((1, ()), (2, ("ckpt_path=last",))):
        run_dir = tmp_path / "run"
        finish(begin(run_dir, *options, f"limits.max_responses={16 * steps}", *more))
        assert summary_of(run_dir)["updates"] == 2 * steps
        assert load_policy(str(run_dir / "policy")).num_parameters() > 1e5
