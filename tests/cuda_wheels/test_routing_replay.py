"""The vLLM that users of GPUs install returns the experts that the trainer replays."""

import pandas as pd

from tests.cuda_wheels.machine import Machine
from tests.cuda_wheels.models import small_model
from tests.cuda_wheels.training import RUN_DIR, train


def test_qwen3_mixture_replays_a_tensor_parallel_engine(tmp_path):
    settings = ("algo.routing_replay=true", "strategy=fsdp", "engine.tensor_parallel=2")
    train(tmp_path, *small_model("Qwen3-30B-A3B"), *settings, machine=Machine(num_gpus=2))
    shares = pd.read_csv(tmp_path / RUN_DIR / "metrics.csv")["routing/differing"].dropna()
    print("shares of differing choices:", shares.tolist())
    # Unrelated routes would differ in all choices of 8 among 128 experts.
    assert len(shares) > 0
    assert shares.max() < 0.5
