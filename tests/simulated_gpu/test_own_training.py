"""A user's own loop and LightningModule, on a GPU."""

import pytest
import torch

from rlzoo import GRPO, GVM
from rlzoo.errors import UserError
from tests.rollouts.plain import small_training as own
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
        break
    assert own.largest_gap(own.train_in_loop(policy, data, 1)) < 1e-2

    module = own.OwnModule()
    data = own.make_data(max_response_tokens=4)
    options = {"accelerator": "cuda", "precision": "bf16-mixed", "callbacks": [GVM()]}
    own.make_trainer(folder, max_steps=2, **options).fit(module, datamodule=data)
    assert own.distance(module.policy, own.make_policy()) > 0
    assert data.engine.asleep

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
