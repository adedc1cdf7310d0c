"""`check_algorithm(strategies=...)`, and what the manual promises for every strategy."""

import pytest
import torch

from rlzoo.learning.losses import LossOutput, kl_to_reference
from rlzoo.models.logprobs import response_scores
from rlzoo.testing import LAWS, UncheckedWarning, check_algorithm
from tests.helpers.forked import forks_for_spawn
from tests.testing import methods, mistakes

ZERO = [f"deepspeed_zero{stage}" for stage in (1, 2, 3)]
pytestmark = [pytest.mark.slow, pytest.mark.deepspeed]


class Anchored(methods.EMAPG, methods.TrajectoryBalance):
    """Runs and averages a frozen model, and trains a second model and a lone parameter."""

    scores = ("old_logprobs", "ref_logprobs", "anchored")

    def build_models(self):
        super().build_models()
        self.second = self.policy_source.build().train()

    def parameter_groups(self):
        second = {"name": "second", "params": [*self.second.parameters()]}
        return [*super().parameter_groups(), second]

    def score_batch(self, batch):
        scores = response_scores(self.frozen["anchor"], batch, self.temperature)
        return {"anchored": scores.logprobs}

    def policy_scores(self, batch):
        logprobs = response_scores(self.second, batch, self.temperature).logprobs
        return super().policy_scores(batch) | {"second": logprobs}

    def auxiliary_loss(self, scores, batch):
        loss_sum, metrics = super().auxiliary_loss(scores, batch)
        kl = kl_to_reference(scores["logprobs"], batch.anchored, batch.weights)
        return LossOutput(loss_sum + kl - (batch.weights * scores["second"]).sum(), metrics)


class OwnAverage(mistakes.Right):
    @torch.no_grad()
    def select(self, rollouts):
        pairs = zip(self.frozen["ref"].parameters(), self.policy.parameters(), strict=True)
        for mean, weight in pairs:
            mean.lerp_(weight, 0.1)
        return super().select(rollouts)


def check_ranks(cls, *strategies, **arguments):
    with forks_for_spawn():
        others = LAWS.keys() - {"ranks"}
        return check_algorithm(cls, skip=others, strategies=strategies, updates=1, **arguments)


@pytest.mark.heavy
@pytest.mark.parametrize("strategies", [("ddp", "fsdp"), ZERO], ids=["pytorch", "zero"])
def test_further_models_work_with_every_strategy(strategies):
    assert check_ranks(Anchored, *strategies) == {}


@pytest.mark.sweep("RankNoise")
@pytest.mark.parametrize(
    "cls, hook", [(mistakes.RankDependent, "select"), (mistakes.RankNoise, "compute_advantages")]
)
def test_ranks_that_differ_are_found(cls, hook):
    with pytest.raises(
        AssertionError, match=f"{hook} returned different results on different ranks"
    ):
        check_ranks(cls, "ddp")


@pytest.mark.heavy
def test_edits_of_the_weights_fail_only_under_zero():
    with pytest.raises(AssertionError, match="zero2: A hook changed trainable") as raised:
        check_ranks(methods.RLExtra, "deepspeed_zero3", "deepspeed_zero2", "fsdp", every=2)
    assert "With deepspeed_zero3" in str(raised.value) and "With fsdp" not in str(raised.value)


@pytest.mark.heavy
def test_average_of_empty_parameters_is_found():
    with pytest.raises(AssertionError, match=r'frozen\["ref"\] differs by'):
        check_ranks(OwnAverage, "deepspeed_zero3", kl_coef=0.01)


@pytest.mark.heavy
def test_local_class_is_unchecked():
    class Local(mistakes.Right):
        pass

    with pytest.warns(UncheckedWarning, match="Define it in a module"):
        assert [*check_ranks(Local, "ddp")] == ["ranks"]
