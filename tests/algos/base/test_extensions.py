"""Algorithms outside the package, in examples/: a class of at most 40 lines and a YAML file each,
trained as a user would train them."""

import contextlib
from pathlib import Path
from types import SimpleNamespace

import lightning
import pytest
import torch

from rlzoo import RolloutDataModule
from rlzoo.algos import GRPO, IterativeDPO
from rlzoo.errors import UserError
from rlzoo.logs.loggers import read_rows
from rlzoo.loop import prepare_updates
from rlzoo.loop.step import compute_advantages, training_groups
from rlzoo.types import Credit, NoSuchScore, Update
from tests.conftest import make_tiny_model
from tests.helpers import warm
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.toy_runs import varied
from tests.helpers.zoo import build, flat, planned, prepared, train_all

OUTSIDE = Path(__file__).parents[2] / "outside"
NO_VALIDATION = "callbacks.validation=null"


@pytest.mark.slow
def test_a_class_and_a_file_of_keys_train(tmp_path):
    arguments = ("algo=taught", f"hydra.searchpath=[file://{OUTSIDE / 'conf'}]")
    outcome = warm.run(tmp_path, *warm.TOY, NO_VALIDATION, *arguments, small=False)
    assert outcome.code == 0, outcome  # It may log columns of its own.
    rows = [row for row in read_rows(tmp_path / "metrics.csv") if row["num_rollouts"]]
    assert len(rows) == 2 and all(float(row["grad_norm"]) > 0 for row in rows)
    # The teacher is the initial policy, which the first update leaves.
    assert float(rows[-1]["teacher_kl"]) > 0


@pytest.mark.slow
@pytest.mark.sweep("self_play.SelfPlay", "second_model.ImplicitRewards")
@pytest.mark.parametrize(
    "name, column",
    [
        ("hints.Hinted", "tokens/added"),
        ("self_verification.SelfVerifying", "tokens/added"),
        ("self_play.SelfPlay", "tokens/added"),
        ("second_model.ImplicitRewards", "grad_norm/reward_model"),
    ],
)
def test_example_trains_with_more_responses_or_models(name, column, tmp_path):
    outcome = warm.run(tmp_path, f"algo=examples.{name}", "limits.max_responses=16", NO_VALIDATION)
    assert outcome.code == 0, outcome
    rows = [row for row in read_rows(tmp_path / "metrics.csv") if row["num_rollouts"]]
    assert float(rows[-1]["grad_norm"]) > 0 and float(rows[-1][column]) > 0


def test_teacher_changes_loss_by_its_weight_and_is_frozen():
    rollouts, losses = recorded_rollouts((3, 4)), []
    for coef in (0.0, 2.0):
        algo = build("taught", teacher=lambda: make_tiny_model(seed=5), teacher_coef=coef)
        (batch,) = prepared(algo, rollouts)
        losses.append(algo.total_loss(algo.logprob_passes.forward_scores(batch), batch).metrics)
    apart = losses[1]["teacher_kl"]
    assert apart / batch.weights.sum() > 0.1
    torch.testing.assert_close(losses[1]["loss"] - losses[0]["loss"], 2 * apart)
    assert all(name.startswith("policy.") for name, _ in algo.named_parameters())
    assert not any(p.requires_grad for model in algo.frozen.values() for p in model.parameters())


def test_credit_follows_the_entropy_of_each_token():
    rollouts = recorded_rollouts((3, 4))
    rollouts.rewards[:2] = torch.tensor([1.0, 0.0])
    algo = build("unsure")
    (batch,), (plain,) = (prepared(a, rollouts) for a in (algo, build("grpo")))
    torch.testing.assert_close(
        batch.entropy, algo.logprob_passes.forward_scores(batch)["entropy"].detach()
    )
    assert plain.advantages.any()
    entropy = batch.entropy / batch.entropy[batch.response_mask].mean()
    torch.testing.assert_close(batch.advantages, plain.advantages * entropy)
    assert entropy[batch.response_mask].std() > 0.01


def test_kept_responses_train_and_are_their_own_baseline():
    rollouts = recorded_rollouts((5, 1, 4))
    rollouts.rewards = torch.tensor([0.0, 0.5, 1.0, 0.5, 0.5, 1.0, 0.5, 1.0, 1.0, 0.5])
    (batch,) = planned(train_all(build("extremes", keep=2)), rollouts)
    (units,) = [training_groups(build("extremes", keep=2, configure=False), rollouts)]
    assert sorted(i for unit in units for i in unit) == [0, 2, 5, 7, 9]
    assert int(batch.response_mask.any(1).sum()) == 5
    found = sorted(round(a, 3) for a in batch.advantages[:, 0].tolist())
    assert found == [-0.707, -0.707, 0.0, 0.707, 0.707]


class Undeclared(GRPO):
    """Reads old log-probs, as its loss does, and does not say so."""

    scores = ("entropy",)


class ByEntropy(GRPO):
    credit_scores = ("entropy",)

    def compute_advantages(self, rollouts):
        return [entropy.clone() for entropy in rollouts.scores["entropy"]]


class ByLogprobs(GRPO):
    """Reads scores without declaring them; its loss needs them too."""

    def compute_advantages(self, rollouts):
        return [logprobs.clone() for logprobs in rollouts.scores["old_logprobs"]]


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("updates", [1, 2])
def test_undeclared_score_is_an_error_at_any_step(first, updates):
    algo, rollouts = stranger(Undeclared, updates), recorded_rollouts((3, 4))
    rollouts.rollout_step = first
    (batch, *_) = flat(prepare_updates(rollouts, algo))
    with pytest.raises(NoSuchScore, match="batch.old_logprobs"):
        algo.training_step(Update([batch]), 0)


class Lottery(GRPO):
    """Trains on rollouts that it draws by lot, others each time it is asked."""

    asked = 0

    def select(self, rollouts):
        self.asked += 1
        return torch.arange(len(rollouts)) % 2 == self.asked % 2


def test_selection_is_computed_once_and_shared_with_credit():
    algo, rollouts = stranger(Lottery, 1), recorded_rollouts((3, 4))
    algo.rejected = "drop"
    prepare_updates(rollouts, algo)
    assert algo.asked == 1 and rollouts.selected.nonzero()[:, 0].tolist() == [1, 3, 5]


def test_scores_read_by_credit_need_no_second_declaration():
    algo, rollouts = stranger(ByEntropy, 2), recorded_rollouts((3, 4))
    rollouts.rollout_step = 1
    (batch, _) = flat(prepare_updates(rollouts, algo))
    torch.testing.assert_close(batch.advantages, batch.entropy)


def test_a_score_that_advantages_read_must_be_declared():
    with pytest.raises(NoSuchScore, match=r'credit_scores = \("old_logprobs",\)'):
        prepare_updates(recorded_rollouts((3, 4)), stranger(ByLogprobs, 2))


def test_a_key_error_of_a_subclass_is_raised_at_the_first_call():
    class FailsOnce(GRPO):
        calls = 0

        def compute_advantages(self, rollouts):
            self.calls += 1
            return {2: rollouts.rewards}[self.calls]

    with pytest.raises(KeyError):
        prepare_updates(recorded_rollouts((3, 4)), stranger(FailsOnce, 2))


def test_the_loss_reads_rewards_correctness_and_targets_of_whole_responses():
    class WithTargets(GRPO):
        def compute_advantages(self, rollouts):
            indices = list(range(len(rollouts)))
            return Credit(
                torch.ones(len(rollouts)), {"index": indices, "twice": 2 * rollouts.rewards}
            )

    rollouts = recorded_rollouts((3, 4))
    (batch,) = flat(prepare_updates(rollouts, stranger(WithTargets, 1)))
    rows = batch.index[:, :1].long()
    assert rollouts.correct.any() and not rollouts.correct.all()
    torch.testing.assert_close(batch.correct, rollouts.correct[rows] & batch.response_mask)
    torch.testing.assert_close(batch.rewards, rollouts.rewards[rows] * batch.response_mask)
    torch.testing.assert_close(batch.twice, 2 * batch.rewards)


def test_pairs_may_share_a_response():
    class AllPairs(IterativeDPO):
        def select(self, rollouts):
            return [(0, other) for other in range(1, len(rollouts))]

    algo, rollouts = stranger(AllPairs, 2), recorded_rollouts((5,))
    algo.passes = rollouts.rollout_step = 1
    first, second = flat(prepare_updates(rollouts, algo))
    assert len(first.input_ids) == len(second.input_ids) == 4
    logprobs = algo.logprob_passes.forward_scores(second)["logprobs"].detach()
    torch.testing.assert_close(second.old_logprobs, logprobs, atol=1e-4, rtol=0)


def test_a_schedule_gets_its_metric_even_after_a_skipped_update():
    algo = stranger(GRPO, 1)
    optimizer = algo.configure_optimizers()["optimizer"]
    schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    algo.lr_scheduler_step(schedule, 1.0)
    algo.update_watch.skipped = "empty"
    algo.lr_scheduler_step(schedule, 2.0)
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_a_compiled_policy_is_refused():
    class Compiled(GRPO):
        def build_models(self):
            super().build_models()
            self.policy = torch.compile(self.policy, backend="eager")

    with pytest.raises(UserError, match="wrapped by torch.compile"):
        stranger(Compiled, 1)


@pytest.mark.slow
def test_a_callback_may_use_the_policy_in_setup(tmp_path):
    class Freeze(lightning.Callback):
        def setup(self, trainer, algo, stage):
            algo.policy.model.layers[0].requires_grad_(False)

    def adapters(*callbacks):
        torch.manual_seed(0)
        algo = GRPO("tiny", lora={"r": 2}, lr=0.0)
        sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 2, "responses_per_step": 4}
        sizes |= {"num_train": 4, "num_val": 1, "val_responses": 1, "max_response_tokens": 2}
        data = RolloutDataModule(reward=varied, **sizes)
        trainer = lightning.Trainer(
            fast_dev_run=1, callbacks=[*callbacks], default_root_dir=tmp_path
        )
        trainer.fit(algo, datamodule=data)
        return algo.state_dict(), len(trainer.optimizers[0].param_groups[0]["params"])

    weights, trained = adapters()
    early_weights, early_trained = adapters(Freeze())
    assert early_trained == trained * 3 / 4  # of four layers
    torch.testing.assert_close(early_weights, weights)


def stranger(kind: type[GRPO], updates: int) -> GRPO:
    """An algorithm as a run has it: it scores when it must, not always as in `prepared`."""
    algo = kind(make_tiny_model, lambda p: torch.optim.SGD(p, lr=1.0), updates=updates)
    algo.configure_model()
    plugin = SimpleNamespace(forward_context=contextlib.nullcontext)
    algo.trainer = SimpleNamespace(world_size=1, global_rank=0, precision_plugin=plugin)
    algo.max_logprob_gap = algo.mismatch.limit = 1e9  # the recorded log-probs are of no engine
    return algo


class Numbers(GRPO):
    """A newcomer's: advantages as a list of numbers, and the loss as its sum alone."""

    def compute_advantages(self, rollouts):
        return [float(x) for x in super().compute_advantages(rollouts)]

    def policy_loss(self, logprobs, batch):
        return super().policy_loss(logprobs, batch).loss_sum


def test_plain_numbers_are_advantages_and_a_loss():
    rollouts, losses = recorded_rollouts((3, 4)), []
    for kind in (GRPO, Numbers):
        algo = kind(make_tiny_model, torch.optim.SGD, updates=1)
        algo.configure_model()
        (batch,) = prepared(algo, rollouts)
        losses.append(algo.total_loss(algo.logprob_passes.forward_scores(batch), batch).loss_sum)
    assert losses[0] == losses[1] != 0


@pytest.mark.parametrize(
    "result, message",
    [(None, "None"), (torch.ones(3), "3 values"), (torch.tensor(1.0), "one value")],
)
def test_wrong_advantages_are_named(result, message):
    algo = GRPO(make_tiny_model, torch.optim.SGD, updates=1)
    algo.compute_advantages = lambda rollouts: result
    rollouts = recorded_rollouts((3, 4))
    training_groups(algo, rollouts)
    with pytest.raises(UserError, match=f"GRPO.compute_advantages returned {message} for 7 resp"):
        compute_advantages(algo, rollouts)


@pytest.mark.parametrize("keep", range(1, 6))
def test_extremes_keeps_as_many_as_it_is_told(keep):
    rollouts = recorded_rollouts((1, 3, 8))
    kept = build("extremes", keep=keep, configure=False).select(rollouts)
    assert rollouts.group_ids[kept].bincount().tolist() == [1, min(3, keep), keep]
