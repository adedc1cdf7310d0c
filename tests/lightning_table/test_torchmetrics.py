"""`self.log` takes a metric of torchmetrics in rlzoo's hooks, and counts each value once."""

import os
import random

import pytest
import torch
from lightning import Callback
from torchmetrics import MaxMetric, MeanMetric, Metric, MetricCollection, SumMetric
from torchmetrics.classification import BinaryPrecision, BinaryRecall
from torchmetrics.regression import PearsonCorrCoef

from rlzoo import GRPO
from rlzoo.logs.metric_states import compute_and_reset, save_state
from rlzoo.logs.step_metrics import StepMetrics
from tests.helpers import forked
from tests.lightning_table.programs import SMALL_MICROBATCHES, fit, make_algo


class Median(Metric):
    def __init__(self):
        super().__init__()
        self.add_state("values", [], dist_reduce_fx="cat")

    def update(self, values):
        self.values.append(values)

    def compute(self):
        return torch.cat(self.values).median()


class SquareCorrelation(PearsonCorrCoef):  # its states have no reduction
    def update(self, values):
        super().update(values, values.square())


def ratio():
    return SumMetric() / MaxMetric()


KINDS = [SumMetric, MeanMetric, MaxMetric, Median, SquareCorrelation, ratio]


@pytest.mark.parametrize("kind", KINDS)
def test_merged_states_give_the_value_of_all_updates(kind):
    values = torch.rand(12, generator=torch.Generator().manual_seed(0))
    metric = kind()
    states = []
    for part in values.split([3, 4, 5]):
        metric.update(part)
        states.append(save_state(metric))
        metric.reset()
    merged = compute_and_reset(metric, states)
    metric.update(values)
    torch.testing.assert_close(merged, metric.compute())


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_each_step_has_the_updates_that_were_not_discarded(kind):
    rng = random.Random(0)
    step_metrics = StepMetrics()
    metric = kind()
    for _ in range(6):
        expected = kind()
        for discard in rng.sample([False, False, True, True], 4):
            values = torch.tensor([rng.random() for _ in range(5)])
            with step_metrics.recording(discard):
                metric.update(values)
                step_metrics.record("x", metric)
            if not discard:
                expected.update(values)
        assert step_metrics.take()["x"].value == pytest.approx(float(expected.compute()))
    assert not step_metrics.take()


class Counting(GRPO):
    def build_models(self):
        super().build_models()
        self.tokens = SumMetric()
        self.trained_tokens = SumMetric()
        self.last_rank = MaxMetric()
        self.both = MetricCollection([BinaryPrecision(), BinaryRecall()])
        self.expected = []

    def compute_advantages(self, rollouts):
        self.expected.append(int(rollouts.lengths.sum()))
        self.tokens.update(rollouts.lengths)
        self.log("mine/tokens", self.tokens, on_epoch=True)
        self.both.update(torch.tensor([1, 1]), torch.tensor([1, 0]))
        self.log_dict(self.both)
        return super().compute_advantages(rollouts)

    def policy_loss(self, logprobs, batch):
        self.trained_tokens(batch.response_mask.sum())
        self.log("mine/trained", self.trained_tokens)
        if self.global_rank == self.trainer.world_size - 1:
            self.last_rank.update(self.global_rank)
            self.log("mine/rank", self.last_rank, on_step=False, on_epoch=True)
        return super().policy_loss(logprobs, batch)


class CheckEpoch(Callback):
    def on_train_end(self, trainer, algo):
        expected = {
            "mine/tokens": algo.expected[-1],
            "mine/trained": algo.expected[-1],
            "mine/tokens_epoch": sum(algo.expected[-2:]),
            "mine/rank": trainer.world_size - 1,
            "BinaryPrecision": 0.5,
            "BinaryRecall": 1,
        }
        assert {name: trainer.callback_metrics[name] for name in expected} == expected


def count_on_rank(rank, folder, port):
    os.environ |= {"LOCAL_RANK": str(rank), "MASTER_PORT": str(port)}
    algo = make_algo(Counting, tokens_per_microbatch=SMALL_MICROBATCHES)
    options = {"devices": 2, "strategy": "ddp", "max_epochs": 2, "limit_val_batches": 0}
    fit(folder, CheckEpoch(), algo=algo, enable_checkpointing=False, **options)


@pytest.mark.slow
def test_two_ranks_count_rollouts_once_and_add_up_microbatches(tmp_path):
    forked.on_ranks(count_on_rank, (tmp_path, forked.free_port()), 2)
