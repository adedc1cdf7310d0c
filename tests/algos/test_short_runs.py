"""Each of the six main algorithms trains the tiny policy from the command line."""

import pytest
import torch
from safetensors.torch import load_file

from rlzoo.logs.loggers import read_rows
from rlzoo.models.loading import TINY
from tests.helpers import warm

ONE_STEP = (*warm.TOY, f"reward={__name__}.is_odd", "limits.max_responses=16")
ONE_STEP += ("callbacks.validation=null",)
WITH_VERIFIER = (*warm.SMALL, "data.num_val=2", "datamodule.val_responses=1")
OPTIONS = {
    "raft": ONE_STEP,
    "raft_pp": ONE_STEP,
    "grpo": (*WITH_VERIFIER, "sampler=gvm", "sampler.pilots=2"),
    "iterative_dpo": ONE_STEP,
    "ppo": (*ONE_STEP, "algo.critic_warmup=0"),
    "reinforce_rej": ONE_STEP,
}


def is_odd(completions, **columns):
    """A reward by which about half of all responses are correct."""
    return [float(sum(text.encode()) % 2) for text in completions]


is_odd.gives_verdicts = True


@pytest.mark.parametrize("name", OPTIONS)
def test_algorithm_changes_the_policy(name, tmp_path):
    warm.passed(tmp_path, f"algo={name}", *OPTIONS[name], small=False)
    assert float(read_rows(tmp_path / "metrics.csv")[-1]["grad_norm"]) > 0
    initial = load_file(TINY / "model.safetensors")["model.norm.weight"]
    trained = load_file(tmp_path / "policy" / "model.safetensors")["model.norm.weight"]
    assert trained.isfinite().all()
    assert not torch.equal(trained, initial.to(trained.dtype))
