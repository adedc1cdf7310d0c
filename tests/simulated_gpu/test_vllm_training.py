"""Each main algorithm and strategy trains with GVM and vLLM's GPU worker, and resumes.

The reference is a replay of the same responses by one process on the CPU, in float32.
"""

import pandas as pd
import pytest
import torch
from safetensors.torch import load_file, save_file

from rlzoo.models.checkpoints import full_weights
from tests.helpers import warm
from tests.helpers.toy_runs import LAST, copy_of_tiny
from tests.simulated_gpu.commands import run_forked, run_module
from tests.simulated_gpu.short_runs import SMALL_VLLM

pytestmark = [pytest.mark.slow, pytest.mark.vllm]

STEPS = 3
TRAINING = (
    "reward=tests.simulated_gpu.short_runs.by_parity",
    "data.num_train=16",
    "data.num_val=2",
    "datamodule.prompts_per_epoch=4",
    "datamodule.responses_per_prompt=4",
    "datamodule.responses_per_step=16",
    "datamodule.val_responses=1",
    "datamodule.max_response_tokens=4",
    "datamodule.temperature=2",
    "limits.max_responses=null",
    "algo.updates=1",
    "algo.passes=1",
    "algo.scheduler=null",
    # With its usual epsilon, Adam would turn the rounding of a small gradient into a whole step.
    "++algo.optimizer.eps=1.0",
    "algo.optimizer.weight_decay=0",
    "lr=0.05",
    "val_every=0",
    "num_threads=1",
    "logger=csv",
    "report=false",
)
GVM = ("sampler=gvm", "sampler.power=1", "sampler.shrink=0")  # budgets differ also for four prompts
TWO_RANKS = ("trainer=gpu", "trainer.devices=2", *GVM)
ZERO2 = ("strategy=deepspeed_zero2", *SMALL_VLLM)
SERVERS = (
    "engine=vllm_server",
    "engine.servers=2",
    "engine.transfer=nccl",
    "engine.concurrency=8",
    "+engine.options={max_num_batched_tokens: 256, kv_cache_memory_bytes: 20000000}",
)
CASES = {  # the settings that the replay shares, and those for the GPUs
    "grpo": (["algo=grpo"], ZERO2),
    "raft": (["algo=raft"], ZERO2),
    "raft_pp": (["algo=raft_pp"], ZERO2),
    "reinforce_rej": (["algo=reinforce_rej"], ZERO2),
    "iterative_dpo": (["algo=iterative_dpo"], ZERO2),
    "ppo": (["algo=ppo"], ZERO2),
    "ddp": ([], ["strategy=ddp", *SMALL_VLLM]),
    "zero3": (["algo.kl_coef=0.01"], ["strategy=deepspeed_zero3", *SMALL_VLLM]),
    "fsdp": (["algo.kl_coef=0.01"], ["strategy=fsdp", *SMALL_VLLM]),
    "lora": (["+model.lora.r=4"], ZERO2),
    "tensor_parallel": ([], [*ZERO2, "engine.tensor_parallel=2"]),
    "servers": ([], ["strategy=deepspeed_zero2", *SERVERS]),
}
REAL_PROCESSES = ("ddp", "tensor_parallel", "servers")  # The other cases run in forks.
HEAVY = pytest.mark.heavy
MARKS = {"grpo": [pytest.mark.newest_vllm], "servers": [HEAVY, pytest.mark.newest_vllm]}
TOLERANCE = 8 * torch.finfo(torch.bfloat16).eps  # relative; the layers' rounding errors add up


def save_start(folder):
    """Saves the tiny policy with weights that ZeRO's conversion to bfloat16 does not change."""
    copy_of_tiny(folder)
    file = folder / "model.safetensors"
    weights = {name: x.bfloat16().float() for name, x in load_file(file).items()}
    save_file(weights, file, {"format": "pt"})
    return weights


def weight_change(run_dir, start):
    """Of the policy's float32 weights; with LoRA, of the matrices that begin at 0."""
    trained = full_weights(run_dir / LAST)
    adapters = [trained[name] for name in sorted(trained) if "lora_B" in name]
    changes = adapters or [trained[f"policy.{name}"] - x for name, x in start.items()]
    return torch.cat([x.flatten() for x in changes])


def logged(run_dir, name):
    return pd.read_csv(run_dir / "metrics.csv")[name].dropna().tolist()


def group_sizes(run_dir):
    files = sorted(run_dir.glob("rollouts/step_*.parquet"))
    return [pd.read_parquet(file).groupby("prompt_id").size().tolist() for file in files]


@pytest.mark.parametrize("case", [pytest.param(x, marks=MARKS.get(x, HEAVY)) for x in CASES])
def test_resumed_run_makes_the_update_of_a_replay_on_the_cpu(case, tmp_path):
    shared, on_gpus = CASES[case]
    start = save_start(tmp_path / "start")
    shared = [*TRAINING, *shared, f"model.path={tmp_path / 'start'}"]
    run = tmp_path / "run"
    command = ("rlzoo.run", f"run_dir={run}", *shared, *TWO_RANKS, *on_gpus)
    first = (*command, f"limits.max_updates={STEPS - 1}")
    resumed = (*command, f"limits.max_updates={STEPS}", "ckpt_path=last")
    if case in REAL_PROCESSES:
        run_module(*first, gpus=4)
        run_module(*resumed, gpus=4)
    else:
        run_forked(first, resumed, gpus=4)
    assert len(group_sizes(run)) == STEPS
    assert any(len(set(sizes)) > 1 for sizes in group_sizes(run))
    assert max(logged(run, "logprob_gap/mean")) < 0.02

    replay = tmp_path / "replay"
    replaying = (f"replay={run / 'rollouts'}", "sampler=uniform", "callbacks.validation=null")
    warm.passed(replay, *shared, *replaying, small=False)
    expected = weight_change(replay, start)
    error = (weight_change(run, start) - expected).norm() / expected.norm()
    print(f"{case}: the change of the weights differs by {error:.1%} of its norm")
    assert error < TOLERANCE
    assert logged(run, "grad_norm") == pytest.approx(logged(replay, "grad_norm"), rel=TOLERANCE)
