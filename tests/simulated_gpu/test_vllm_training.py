"""Each main algorithm and strategy trains with GVM and vLLM's GPU worker, and resumes."""

import pandas as pd
import pytest

from tests.simulated_gpu.commands import run_forked, run_module
from tests.simulated_gpu.replays import GVM, TRAINING, assert_agrees_with_replay, save_start
from tests.simulated_gpu.short_runs import SMALL_VLLM

pytestmark = [pytest.mark.slow, pytest.mark.vllm]

STEPS = 3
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
MARKS = {"grpo": ()}  # The other cases are heavy.


def group_sizes(run_dir):
    files = sorted(run_dir.glob("rollouts/step_*.parquet"))
    return [pd.read_parquet(file).groupby("prompt_id").size().tolist() for file in files]


@pytest.mark.parametrize("case", [pytest.param(x, marks=MARKS.get(x, HEAVY)) for x in CASES])
def test_resumed_run_makes_the_update_of_a_replay_on_the_cpu(case, tmp_path):
    shared, on_gpus = CASES[case]
    start = save_start(tmp_path / "start")
    shared = [*TRAINING, *shared, f"model.path={start}"]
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
    assert_agrees_with_replay(run, start, shared)
