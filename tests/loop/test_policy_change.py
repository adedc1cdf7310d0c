"""`step_kl`, and runs with `lr="auto"`."""

import copy
import json
from dataclasses import replace

import pandas as pd
import pytest
import torch

import rlzoo
from rlzoo import GRPO, PPO
from rlzoo.algos.distillation import OPD
from rlzoo.learning.auto_lr import START_LR, AutoLR
from rlzoo.loop.policy_change import is_measured, measured_indices, teacher_kl, trained_entropy
from rlzoo.models.policy import load_policy
from tests.helpers import warm
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.zoo import build, prepared
from tests.lightning_table.programs import fit, make_algo, make_data, weights
from tests.loop.whole_runs import run

pytestmark = pytest.mark.slow


def short_fit(folder, **settings):
    settings = {"enable_checkpointing": False, "limit_val_batches": 0} | settings
    return fit(folder, data=make_data(max_response_tokens=4), **settings)


class KeepsPolicy(GRPO):
    def compute_advantages(self, rollouts):
        self.kept = copy.deepcopy(self.policy), rollouts
        return super().compute_advantages(rollouts)


@torch.no_grad()
def distributions(policy, rollouts, indices):
    logits = []
    for i in indices:
        prompt = rollouts.prompts[rollouts.group_ids[i]].token_ids
        ids = torch.tensor([[*prompt, *rollouts.responses[i]]])
        logits.append(policy(ids).logits[0, len(prompt) - 1 : -1])
    return torch.distributions.Categorical(logits=torch.cat(logits).double() / 2.0)


def test_change_of_one_update_is_that_of_the_plain_forward(tmp_path):
    algo = make_algo(KeepsPolicy, lr="auto", updates=1, scheduler=None)
    metrics = fit(tmp_path, algo=algo).callback_metrics
    old_policy, rollouts = algo.kept
    before, after = (distributions(x, rollouts, [0, 4]) for x in (old_policy, algo.policy))
    kl = torch.distributions.kl_divergence(before, after).mean()
    assert float(metrics["step_kl"]) == pytest.approx(float(kl), rel=0.01)
    assert float(metrics["step_entropy"]) == pytest.approx(float(before.entropy().mean()), rel=1e-3)


def test_measuring_leaves_a_fixed_rate_run_as_it_is(tmp_path, monkeypatch):
    plain = short_fit(tmp_path)
    monkeypatch.setattr("rlzoo.loop.policy_change.TOKENS_PER_MEASURED", 1)
    measured = short_fit(tmp_path)
    assert "step_kl" in measured.callback_metrics.keys() - plain.callback_metrics.keys()
    assert torch.equal(weights(plain.lightning_module), weights(measured.lightning_module))


@pytest.mark.sweep("16-None")
@pytest.mark.parametrize("auto_lr", [None, AutoLR(is_searching=False)])
@pytest.mark.parametrize("groups", [2, 16, 128])
def test_later_steps_measure_few_of_their_tokens(groups, auto_lr):
    rollouts = recorded_rollouts((8,) * groups)
    steps = [replace(rollouts, rollout_step=step) for step in range(64, 128)]
    measured = sum(len(measured_indices(x)) for x in steps if is_measured(x, auto_lr))
    assert 0 < measured <= sum(map(len, steps)) / 32


def test_every_step_has_the_rate_of_the_last_measurement(tmp_path):
    class Checks(GRPO):
        def on_train_batch_start(self, *args):
            assert self.trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(
                self.auto_lr.lr
            )
            measured.append(self.loop.change_meter is not None)

    measured = []
    short_fit(tmp_path, algo=make_algo(Checks, lr="auto", scheduler=None), max_epochs=5)
    assert all(measured[:8]) and not all(measured)


def test_steps_that_leave_the_policy_unchanged_keep_the_rate(tmp_path):
    frozen = make_algo(PPO, lr="auto", critic_warmup=2)
    short_fit(tmp_path, algo=frozen)
    without_signal = make_algo(lr="auto")
    fit(tmp_path, algo=without_signal, data=make_data(temperature=1e-4, max_response_tokens=4))
    assert without_signal.ledger.updates == 0
    assert frozen.auto_lr == without_signal.auto_lr == AutoLR()


def test_entropy_is_that_of_the_generated_tokens_of_the_responses_that_train():
    rollouts = recorded_rollouts()  # each token has a log-prob of -1
    rollouts.generated = [torch.arange(size) % 2 == 0 for size in rollouts.sizes]
    rollouts.needs_forward = rollouts.correct
    expected = rollouts.lengths[rollouts.correct].double().mean()
    assert trained_entropy(rollouts) == pytest.approx(float(expected))


@pytest.fixture(scope="module")
def sure_policy(tmp_path_factory):
    """Settings for a policy that has learnt 20 sums by heart."""
    folder = tmp_path_factory.mktemp("sure")
    rows = [{"question": f"What is {i} + 7?", "answer": str(i + 7)} for i in range(10, 30)]
    solutions = [row | {"solution": rf"\boxed{{{row['answer']}}}"} for row in rows]
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    common = {"num_threads": 1, "logger": "csv", "report": False, "checkpoint_every": 1000}
    sizes = {"max_updates": 150, "updates_per_step": 150, "batch_size": 8, "lr": 1e-3}
    model = rlzoo.train(algo="sft", data=solutions, run_dir=folder / "sft", **common | sizes)
    sizes = {"prompts_per_epoch": 4, "responses_per_prompt": 4, "responses_per_step": 16}
    sizes |= {"updates": 2, "max_response_tokens": 24, "max_responses": 112, "val_every": 0}
    inputs = {"model": model, "data": rows, "data.val_path": str(folder / "rows.jsonl")}
    inputs["on_overlap"] = "warn"
    return common | sizes | inputs | {"sampler": "uniform", "engine": "transformers"}


@pytest.mark.heavy
@pytest.mark.sweep("raft")
@pytest.mark.parametrize("algo, temperature", [("raft", 0.5), ("raft_pp", 0.3), ("reinforce", 0.5)])
def test_policy_that_is_sure_keeps_its_accuracy(algo, temperature, sure_policy, tmp_path):
    settings = sure_policy | {"lr": "auto", "temperature": temperature, "val_responses": 1}
    metrics = rlzoo.train(algo=algo, run_dir=tmp_path / "run", **settings).metrics
    first, last = metrics["val/avg_at_1"].dropna()
    assert last >= first > 0.8
    assert metrics["lr"].max() <= 1e-4
    assert (tmp_path / "run/log.txt").read_text().count("nearly deterministic") == 1


def test_trainer_resumes_with_the_same_rates(tmp_path):
    settings = {"precision": "bf16-mixed"}
    whole, resumed = make_algo(lr="auto"), make_algo(lr="auto")
    short_fit(tmp_path, algo=whole, max_epochs=2, **settings)
    short_fit(tmp_path, algo=make_algo(lr="auto"), **settings).save_checkpoint(
        tmp_path / "half.ckpt"
    )
    short_fit(tmp_path, algo=resumed, max_epochs=2, ckpt_path=tmp_path / "half.ckpt", **settings)
    assert whole.auto_lr.lr == resumed.auto_lr.lr > 10 * START_LR
    assert torch.equal(weights(whole), weights(resumed))


def rates_of(run_dir, *overrides):
    reward = "+reward.parts.noise._target_=tests.lightning_table.programs.checksum"
    run(run_dir, *warm.SMALL, "report=false", "lr=auto", reward, *overrides)
    return pd.read_csv(run_dir / "metrics.csv")["lr"].dropna().tolist()


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    return rates_of(tmp_path_factory.mktemp("one") / "run", "limits.max_responses=80")


@pytest.mark.sweep("fsdp")
@pytest.mark.parametrize(
    "strategy", ["fsdp", pytest.param("deepspeed_zero3", marks=pytest.mark.deepspeed)]
)
@pytest.mark.heavy
def test_sharded_and_resumed_run_has_the_rates_of_one_process(strategy, expected, tmp_path):
    ranks = f"strategy={strategy}", "trainer.devices=2"
    rates_of(tmp_path / "run", *ranks, "limits.max_responses=48")
    rates = rates_of(tmp_path / "run", *ranks, "limits.max_responses=80", "ckpt_path=last")
    assert rates == pytest.approx(expected, rel=0.02)
    assert rates[-1] > 10 * START_LR


class LoadsOwnState(GRPO):
    def on_load_checkpoint(self, checkpoint):
        pass

    def on_train_start(self):
        assert self.auto_lr == AutoLR()


@pytest.mark.heavy
def test_resume_of_weights_restarts_the_search_of_a_subclass(tmp_path):
    reward = "+reward.parts.noise._target_=tests.lightning_table.programs.checksum"
    settings = (f"algo={__name__}.LoadsOwnState", "lr=auto", reward)
    warm.passed(tmp_path, *settings)
    warm.passed(tmp_path, *settings, "ckpt_path=last", "resume=weights", "limits.max_responses=48")


@pytest.mark.sweep("sampled")
@pytest.mark.parametrize("divergence", ["sampled", "reverse"])
def test_student_of_a_close_teacher_does_not_move_away(divergence, tmp_path):
    start = load_policy("tiny")
    teacher = copy.deepcopy(start)
    generator = torch.Generator().manual_seed(0)
    for weight in teacher.parameters():
        weight.data += 2e-4 * torch.randn(weight.shape, generator=generator)
    algo = make_algo(OPD, teacher=lambda: teacher, divergence=divergence, lr="auto", updates=1)
    fit(tmp_path, algo=algo, max_epochs=4, enable_checkpointing=False)
    rollouts = algo.loop.run.rollouts
    indices = range(len(rollouts))

    def distance(policy):
        pair = (distributions(model, rollouts, indices) for model in (policy, teacher))
        return torch.distributions.kl_divergence(*pair).mean()

    assert distance(algo.policy) < distance(start)


def test_distance_to_the_teacher_leaves_out_excluded_responses():
    rollouts = recorded_rollouts((3, 2))
    rollouts.truncated[:] = torch.arange(5) == 0
    rollouts.drop_truncated = True
    prepared(algo := build("opd"), rollouts)
    assert teacher_kl(algo, rollouts) == teacher_kl(algo, rollouts.included()) > 0
