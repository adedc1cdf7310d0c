"""The programs of docs/own_training.md do what the page says."""

from functools import partial

import pytest
import torch

from rlzoo import microbatched_loss
from tests.helpers.manual import follow_page
from tests.rollouts.plain.small_training import step_loss

pytestmark = pytest.mark.slow
FEW = "num_train=16, num_val=1, max_response_tokens=32"
SHORTER = {
    "GVM(), responses_per_step=64": "GVM(), prompts_per_epoch=4, responses_per_step=32",
    "prompts_per_epoch=16, responses_per_step=64": "prompts_per_epoch=2, responses_per_step=16",
    '"arithmetic",': f'"arithmetic", {FEW},',
    "data.rollouts(policy), 4": "data.rollouts(policy), 1",
    "max_epochs=2": "max_epochs=1",
}


def test_both_programs_train_with_the_loss_of_the_example(tmp_path):
    scope = follow_page("docs/own_training.md", tmp_path, replace=SHORTER).scope
    assert scope["trainer"].global_step == 1
    assert {"val/accuracy", "pilot/accept_rate"} <= scope["trainer"].callback_metrics.keys()
    rollouts = scope["rollouts"]
    rollouts.rewards = torch.arange(len(rollouts)) % 3.0
    advantages = scope["grpo_advantages"](rollouts)
    loss_fn = partial(scope["policy_gradient_loss"], scope["policy"])
    loss = microbatched_loss(scope["policy"], rollouts, loss_fn, advantages=advantages)
    assert loss == step_loss(scope["policy"], rollouts) != 0
    assert (tmp_path / "outputs/own_policy/config.json").is_file()
