"""Each of the six main algorithms trains the tiny policy from the command line."""

import pytest
import torch
from safetensors.torch import load_file

from rlzoo.logs.loggers import read_rows
from rlzoo.models.loading import TINY
from tests.helpers import warm

ONE_STEP = ("limits.max_responses=16", "data.num_val=2", "datamodule.val_responses=1")
OPTIONS = {
    "raft": (),
    "raft_pp": (),
    "grpo": ("sampler=gvm", "sampler.pilots=2", "limits.max_responses=32"),
    "iterative_dpo": (),
    "ppo": ("algo.critic_warmup=0",),
    "reinforce_rej": (),
}


@pytest.mark.parametrize("name", OPTIONS)
def test_algorithm_changes_the_policy(name, tmp_path):
    warm.passed(tmp_path, f"algo={name}", *ONE_STEP, *OPTIONS[name])
    assert float(read_rows(tmp_path / "metrics.csv")[-1]["grad_norm"]) > 0
    initial = load_file(TINY / "model.safetensors")["model.norm.weight"]
    trained = load_file(tmp_path / "policy" / "model.safetensors")["model.norm.weight"]
    assert trained.isfinite().all()
    assert not torch.equal(trained, initial.to(trained.dtype))
