"""A user's own loop and LightningModule, on a GPU."""

import os

import pytest
import torch
from torch.backends.cuda import cudnn_sdp_enabled

from rlzoo import GRPO, GVM
from rlzoo.errors import UserError
from rlzoo.models.allocator import has_expandable_segments
from tests.helpers import forked
from tests.helpers.torchrun import variables_of_rank
from tests.rollouts.plain import small_training as own
from tests.rollouts.plain.ranks import CLIP, Case, fit
from tests.simulated_gpu import run_on_simulated_gpu

pytestmark = pytest.mark.slow


def test_own_loop_and_module_share_the_gpu_with_the_engine(tmp_path):
    run_on_simulated_gpu(train_both_ways, tmp_path)


def train_both_ways(folder):
    policy = own.make_policy().cuda()
    data = own.make_data(sampler="gvm", max_response_tokens=4)
    for rollouts in data.rollouts(policy):
        assert data.engine.device.type == "cuda" and data.engine.asleep
        assert own.logprob_gap(policy, rollouts) < 1e-2
        assert has_expandable_segments() and not cudnn_sdp_enabled()
        break
    assert cudnn_sdp_enabled()
    assert own.largest_gap(own.train_in_loop(policy, data, 1)) < 1e-2

    torch._C._accelerator_setAllocatorSettings("")
    module = own.OwnModule()
    data = own.make_data(max_response_tokens=4)
    options = {"accelerator": "cuda", "precision": "bf16-mixed", "callbacks": [GVM()]}
    own.make_trainer(folder, max_steps=2, **options).fit(module, datamodule=data)
    assert own.distance(module.policy, own.make_policy()) > 0
    assert data.engine.asleep and has_expandable_segments()

    # Lightning keeps a module's gradients while the engine generates.
    resident = data.forecast.sampling["trainer"]
    options["callbacks"] = []
    data = own.make_data(max_response_tokens=4)
    data.trainer = own.make_trainer(folder, **options)
    data.trainer.strategy.connect(GRPO("tiny"))
    data.setup("fit")
    assert resident - data.forecast.sampling["trainer"] == 4 * policy.num_parameters()

    with pytest.raises(UserError, match=r"set_device\(1\)"):
        next(own.make_data().rollouts(own.make_policy().to(torch.device("cuda", 1))))


@pytest.mark.heavy
@pytest.mark.parametrize("strategy", ["ddp", "zero2", "zero3", "fsdp"])
def test_own_module_trains_and_resumes_on_two_gpus(strategy, tmp_path):
    case = Case(strategy, clip=CLIP, is_sparse=True, precision="bf16-mixed", accelerator="cuda")
    run_on_simulated_gpu(train_and_resume, forked.free_port(), case, tmp_path, ranks=2)


def train_and_resume(rank, port, case, folder):
    os.environ |= variables_of_rank(rank, port)
    whole = fit(case, folder, num_ranks=2)
    resumed = fit(case._replace(event="resume"), folder, num_ranks=2)
    assert resumed["steps"] == whole["steps"][-1:]
    torch.testing.assert_close(resumed["weights"], whole["weights"], rtol=0, atol=0)
