"""`rlzoo.microbatched_loss` in one process. test_own_module_ranks.py has several."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from examples.own_training import grpo_advantages, policy_gradient_loss
from rlzoo import microbatched_loss
from rlzoo.errors import UserError
from rlzoo.models.logprobs import response_scores
from rlzoo.types import collate
from tests.rollouts.plain.small_training import (
    OwnModule,
    distance,
    make_data,
    make_policy,
    make_trainer,
    step_loss,
)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def policy():
    return make_policy()


@pytest.fixture(scope="module")
def rollouts(policy):
    return next(make_data(sampler="gvm").rollouts(policy))


def gradient_of(policy, compute_loss):
    policy.zero_grad()
    loss = compute_loss()
    loss.backward()
    return loss.detach(), torch.cat([x.grad.flatten() for x in policy.parameters()])


@pytest.mark.parametrize("max_tokens", [None, 1])
def test_loss_and_gradient_are_those_of_the_whole_step(max_tokens, policy, rollouts):
    advantages = grpo_advantages(rollouts)
    advantages[0] = 0

    def whole():
        batch = collate(rollouts.rows())
        weights = rollouts.weights[:, None] * batch.response_mask
        logprobs = response_scores(policy, batch, 1.0).logprobs
        return -(weights * advantages[:, None] * logprobs).sum() / weights.sum()

    sizes = []

    def loss_fn(batch):
        sizes.append(len(batch.input_ids))
        return policy_gradient_loss(policy, batch)

    options = {"max_tokens": max_tokens, "needs_forward": advantages != 0, "advantages": advantages}
    in_parts = partial(microbatched_loss, policy, rollouts, loss_fn, **options)
    torch.testing.assert_close(gradient_of(policy, in_parts), gradient_of(policy, whole))
    num_passed = int(advantages.count_nonzero())
    assert sizes == ([num_passed] if max_tokens is None else [1] * num_passed)


def test_values_per_token_and_per_response_reach_the_loss(policy, rollouts):
    positions = [torch.arange(len(x)).float().requires_grad_() for x in rollouts.responses]
    values = {"positions": positions, "lengths": rollouts.lengths}
    with torch.no_grad():
        total = microbatched_loss(
            policy, rollouts, lambda x: (x.positions + x.lengths).sum(), max_tokens=1, **values
        )
    assert total == torch.cat(positions).sum() + (rollouts.lengths**2).sum()


def test_step_without_selected_responses_has_a_gradient_of_zero(policy, rollouts):
    empty = replace(rollouts, selected=torch.zeros_like(rollouts.selected))
    loss, gradient = gradient_of(policy, partial(step_loss, policy, empty))
    assert loss == 0 and not gradient.any()


@pytest.mark.parametrize(
    "options, message",
    [
        ({"max_tokens": 0}, "max_tokens must be a positive integer"),
        ({"weights": torch.ones(12)}, "sets batch.weights itself"),
        ({"returns": torch.ones(3)}, "returns= with 3 values"),
        ({"needs_forward": torch.ones(3)}, r"needs_forward= with values of shape \[3\]"),
        ({"loss_fn": lambda batch: batch.weights}, "Return a scalar"),
        ({"loss_fn": lambda batch: batch.weights.sum()}, "does not require grad"),
    ],
)
def test_bad_argument_is_named(options, message, policy, rollouts):
    with pytest.raises(UserError, match=message):
        microbatched_loss(policy, rollouts, **{"loss_fn": None} | options)


def test_padded_values_and_a_scaled_result_are_rejected(policy, rollouts):
    with pytest.raises(UserError, match=r"shape \[99\] for a response"):
        microbatched_loss(policy, rollouts, None, returns=torch.ones(len(rollouts), 99))
    with pytest.raises(UserError, match="scaled by 0.5"):
        (step_loss(policy, rollouts) / 2).backward()


def test_trainer_keeps_the_gradients_of_all_microbatches(tmp_path):
    def fit(get_owner, max_tokens=None):
        module = OwnModule()
        module.training_step = lambda x: step_loss(get_owner(module), x, max_tokens=max_tokens)
        make_trainer(tmp_path, max_steps=2).fit(module, datamodule=make_data())
        return module.policy

    whole = fit(lambda module: module)
    assert distance(fit(lambda module: module, 1), whole) < 1e-3 * distance(whole, make_policy())
    with pytest.raises(UserError, match=r"microbatched_loss\(self"):
        fit(lambda module: module.policy)
