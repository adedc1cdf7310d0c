"""examples/grpo_in_one_file.py trains as `algo=grpo` does."""

import torch

from examples import grpo_in_one_file as example
from rlzoo.types import Update
from tests.helpers import zoo
from tests.helpers.recorded import recorded_rollouts


def test_its_gradient_equals_that_of_the_algorithm():
    algo, rollouts = zoo.train_all(zoo.build("grpo")), recorded_rollouts((4, 2, 5, 1))
    (batch,) = zoo.prepared(algo, rollouts)
    old_logprobs = [x + 0.3 * torch.sin(7 * x) for x in rollouts.scores["old_logprobs"]]
    moved = batch.old_logprobs + 0.3 * torch.sin(7 * batch.old_logprobs)  # so that some are clipped
    algo.training_step(Update([batch.replaced(old_logprobs=moved)]), 0).backward()
    expected = torch.cat([p.grad.flatten() for p in algo.policy.parameters()])

    algo.zero_grad()
    rows = example.training_rows(
        rollouts.rows(), old_logprobs, rollouts.rewards, rollouts.group_ids
    )
    example.grpo_loss(algo.policy, rows).backward()
    actual = torch.cat([p.grad.flatten() for p in algo.policy.parameters()])
    assert expected.norm() > 1e-3
    assert (actual - expected).norm() < 1e-6 * expected.norm()
