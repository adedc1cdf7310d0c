"""`algo.old_logprobs=engine`: the ratio is taken to the engine, and no pass is made for it."""

import csv
import math

import pandas
import pytest
import torch

from rlzoo.algos.base.microbatch import corrected_batch
from rlzoo.algos.base.passes import LogprobPasses
from rlzoo.learning.losses import clipped_surrogate_loss, engine_old_logprobs
from rlzoo.loop.step import compute_advantages
from rlzoo.types import RolloutBatch, Update
from tests.helpers import warm
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.zoo import build, prepared

RUN = (*warm.TOY, "callbacks.validation=null")


def a_microbatch(name: str, **options: object) -> tuple[object, RolloutBatch, torch.Tensor]:
    """The algorithm, a microbatch whose engine is 0.4 nats off here and there, and log-probs."""
    algo = build(name, old_logprobs="engine", **options)
    batch = prepared(algo, recorded_rollouts((2, 2), longest=6))[0]
    logprobs = algo.logprob_passes.forward_scores(batch)["logprobs"].detach()
    batch.engine_logprobs = logprobs + 0.4 * torch.sin(9 * logprobs) * batch.response_mask
    return algo, batch, logprobs


def test_the_ratio_is_that_of_the_policy_to_the_engine():
    algo, batch, logprobs = a_microbatch("grpo")
    logprobs.requires_grad_()
    found = algo.policy_loss(logprobs, corrected_batch(algo, batch, logprobs.detach())).loss_sum
    expected = clipped_surrogate_loss(
        logprobs, batch.engine_logprobs, batch.advantages, batch.weights, dual_clip=3.0
    ).loss_sum
    torch.testing.assert_close(found, expected)
    assert found != algo.policy_loss(logprobs, batch).loss_sum  # of the trainer's own


@pytest.mark.parametrize(
    ("ratio", "held"), [(0.5, 0.5), (1.9, 1.9), (4.0, 2.0)], ids=["below", "within", "beyond"]
)
def test_a_cap_truncates_the_ratio_and_leaves_its_gradient(ratio, held):
    logprobs = torch.tensor([[math.log(ratio) - 1.0]], requires_grad=True)
    ones = torch.ones(1, 1)
    old = engine_old_logprobs(logprobs, -ones, ones.bool(), cap=2.0)
    loss = clipped_surrogate_loss(logprobs, old, -ones, ones, clip_low=0.9).loss_sum
    (gradient,) = torch.autograd.grad(loss, logprobs)
    torch.testing.assert_close(loss, torch.tensor(held))
    torch.testing.assert_close(gradient, held * ones)


def test_a_loss_without_a_ratio_is_weighed_by_policy_over_engine():
    algo, batch, logprobs = a_microbatch("raft", tis_cap=1.2)
    batch.old_logprobs = logprobs - 7.0  # which the trainer found before; nobody reads it
    weights = (logprobs - batch.engine_logprobs).exp().clamp(max=1.2)
    assert (weights == 1.2).any() and (weights < 1.2).any()
    found = corrected_batch(algo, batch, logprobs).advantages
    torch.testing.assert_close(found, batch.advantages * weights)


def test_mask_removes_tokens_with_old_logprobs_of_the_engine():
    options = {"tis_cap": 1.2, "tis_min": 0.9, "tis_mode": "token_mask"}
    algo, batch, logprobs = a_microbatch("grpo", **options)
    ratio = (logprobs - batch.engine_logprobs).exp()
    inside = (ratio >= 0.9) & (ratio <= 1.2)
    assert inside[batch.response_mask].any() and not inside[batch.response_mask].all()
    corrected = corrected_batch(algo, batch, logprobs)
    torch.testing.assert_close(corrected.advantages, batch.advantages * inside)
    torch.testing.assert_close(corrected.old_logprobs, batch.engine_logprobs)


@pytest.mark.parametrize("source", ["auto", "engine"])
def test_total_loss_gets_the_old_logprobs_of_the_engine(source):
    algo, batch, _ = a_microbatch("grpo", updates=2)
    algo.old_logprobs = source
    algo.logprob_passes = LogprobPasses(algo)
    algo.logprob_passes.is_first = False
    algo.logprob_passes.engine_is_exact = True
    seen = []
    algo.total_loss = lambda scores, batch: seen.append(batch) or scores["logprobs"].sum()
    algo.training_step(Update([batch], index=1), 1)
    assert torch.equal(seen[0].old_logprobs, batch.engine_logprobs)


def test_no_pass_is_made_for_old_log_probs_after_the_first_step(monkeypatch):
    for source, passes in (("trainer", 1), ("engine", 0)):
        algo = build("grpo", updates=2, old_logprobs=source)
        assert algo.logprob_passes.old_logprobs(is_first=True).has_scoring_pass
        assert algo.logprob_passes.old_logprobs(is_first=False).has_scoring_pass == bool(passes)
    with_reference = build("ppo", updates=2, old_logprobs="engine", kl_coef=0.1, kl_in="reward")
    assert not with_reference.logprob_passes.old_logprobs(is_first=False).has_scoring_pass


@pytest.mark.slow
@pytest.mark.sweep("extra0")
@pytest.mark.parametrize("extra", [(), ("algo.tis_cap=2.0", "algo.tokens_per_microbatch=600")])
def test_first_update_takes_old_logprobs_from_its_training_pass(extra, tmp_path, monkeypatch):
    options = (*RUN, "algo.old_logprobs=trainer", "algo.updates=4", *extra)
    warm.passed(tmp_path / "new", *options, small=False)
    choose = LogprobPasses.old_logprobs
    monkeypatch.setattr(LogprobPasses, "old_logprobs", lambda self, is_first: choose(self, True))
    warm.passed(tmp_path / "all", *options, small=False)
    metrics, costs = (
        [pandas.read_csv(tmp_path / run / f"{table}.csv") for run in ("new", "all")]
        for table in ("metrics", "ledger")
    )
    for column in ("reward", "loss", "grad_norm", "length/mean"):
        new, scored = (torch.tensor(table[column][1:].to_numpy()) for table in metrics)
        torch.testing.assert_close(new, scored, rtol=1e-3, atol=1e-6)
    new, scored = (x["forward/scoring"].diff().iloc[-1] for x in costs)
    assert 0.6 * scored < new < 0.9 * scored  # a quarter of the responses


def test_credit_takes_the_kl_at_sampling_time_from_the_engine():
    algo = build("rloo", kl_coef=0.5, kl_in="reward", kl_estimator="k1", old_logprobs="engine")
    rollouts = recorded_rollouts((2, 2))
    prepared(algo, rollouts)
    plain = compute_advantages(algo, rollouts).advantages
    rollouts.engine_logprobs[0] = rollouts.engine_logprobs[0] - 2.0
    assert not torch.equal(
        torch.as_tensor(compute_advantages(algo, rollouts).advantages), torch.as_tensor(plain)
    )


@pytest.mark.slow
def test_engine_logprobs_save_the_scoring_pass(tmp_path):
    warm.passed(tmp_path, *RUN, small=False)
    costs = list(csv.DictReader((tmp_path / "ledger.csv").open()))
    assert len({row["forward/scoring"] for row in costs[-2:]}) == 1, "only the first step is scored"
    rows = list(csv.DictReader((tmp_path / "metrics.csv").open()))
    steps = [row for row in rows if row["logprob_gap/mean"]]
    assert len(steps) == 2 and all(float(row["logprob_gap/mean"]) < 1e-3 for row in steps)
    assert all(0 < float(row["logprob_gap/max"]) for row in steps)
