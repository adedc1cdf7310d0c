"""`for rollouts in data.rollouts(policy)`, without a Trainer."""

from functools import partial
from itertools import islice

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM

from rlzoo import GRPO, GVM, PODS, RAFT, Dynamic, Uniform
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.loop import prepare_updates
from rlzoo.loop.connection import connect
from rlzoo.models.paths import TINY
from rlzoo.models.policy import load_policy
from rlzoo.rollouts.plain.learner import PlainLearner
from tests.helpers import toy_runs
from tests.rollouts.plain.small_training import (
    LR,
    distance,
    largest_gap,
    logprob_gap,
    make_data,
    make_policy,
    make_trainer,
    responses_of,
    train_in_loop,
)
from tests.rollouts.voting import SAMPLERS

pytestmark = pytest.mark.slow
SGD = partial(torch.optim.SGD, lr=LR)
# In a user's loop, GVM trains only on the pilots of the next step.
CHOOSING_SAMPLERS = {
    "gvm": partial(GVM, reuse="first_step"),
    "pods": partial(PODS, group_size=3),
    "dynamic": partial(Dynamic, oversample=True),
}


def fit_algorithm(algo, folder, sampler, num_steps, **settings):
    trainer = make_trainer(folder, max_steps=num_steps * algo.updates, callbacks=[sampler])
    trainer.fit(algo, datamodule=make_data(**settings))
    return algo.policy


@pytest.mark.sweep("gvm-score")
@pytest.mark.parametrize("truncated", ["score", "drop"])
@pytest.mark.parametrize("name", CHOOSING_SAMPLERS)
def test_gradients_of_the_example_are_those_of_grpo(name, truncated, tmp_path):
    sampler = CHOOSING_SAMPLERS[name]
    settings = {"reward.truncated": truncated}
    if truncated == "drop":
        settings["max_response_tokens"] = 20
    policy = make_policy()
    steps = train_in_loop(policy, make_data(sampler=sampler(), **settings), 4)
    expected = fit_algorithm(GRPO("tiny", SGD, updates=1), tmp_path, sampler(), 4, **settings)
    assert distance(policy, expected) < 1e-3 * distance(expected, make_policy())
    assert any(len(rollouts.weights.unique()) > 1 for rollouts, _ in steps)
    assert any(rollouts.excluded.any() for rollouts, _ in steps) == (truncated == "drop")


@pytest.mark.sweep("RAFT")
@pytest.mark.parametrize("kind", [GRPO, RAFT])
def test_algorithm_in_a_plain_loop_gets_the_trainers_weights(kind, tmp_path):
    options = {"updates": 2, "seed": 0, "tokens_per_microbatch": 128}
    algo = kind("tiny", SGD, **options)
    algo.configure_model()
    optimizer = SGD(algo.parameters())
    data = make_data(sampler=GVM(reuse=True))
    for rollouts in islice(data.rollouts(algo.policy), 4):
        connect(algo, data)
        for update in prepare_updates(rollouts, algo, sampler=data.sampler):
            algo.training_step(update, 0).backward()
            optimizer.step()
            optimizer.zero_grad()
    expected = fit_algorithm(kind("tiny", SGD, **options), tmp_path, GVM(reuse=True), 4)
    assert distance(algo.policy, expected) < 1e-3 * distance(expected, make_policy())


@pytest.mark.sweep("gvm")
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_every_sampler_yields_counted_on_policy_steps(sampler):
    data = make_data(sampler=sampler)
    policy = make_policy()
    steps = train_in_loop(policy, data, 4)
    assert largest_gap(steps) < 1e-4
    assert logprob_gap(policy, steps[0][0]) > 1e-2
    assert [rollouts.rollout_step for rollouts, _ in steps] == [0, 1, 2, 3]
    metrics = data.rollout_metrics
    assert metrics["responses/train"] == sum(len(rollouts) for rollouts, _ in steps)
    assert metrics["tokens/train"] == sum(int(rollouts.lengths.sum()) for rollouts, _ in steps)
    for rollouts, _ in steps:
        assert not (rollouts.selected & ~rollouts.baseline_mask).any()
        assert torch.equal(rollouts.weights > 0, rollouts.selected)


def test_leaving_the_loop_releases_the_engine_and_loses_no_step(monkeypatch):
    whole = train_in_loop(make_policy(), make_data(sampler="gvm"), 4, lr=0)
    closed = []
    monkeypatch.setattr(TransformersEngine, "close", lambda engine: closed.append(engine))
    data = make_data(sampler="gvm")
    policy = make_policy()
    steps = []
    for rollouts in data.rollouts(policy):
        steps.append((rollouts, 0))
        assert not closed
        break
    assert closed == [data.engine]
    steps += train_in_loop(policy, data, 3, lr=0)
    assert responses_of(steps) == responses_of(whole)


@pytest.mark.sweep("check_step-4")
@pytest.mark.parametrize("failing_call", [1, 2, 4])
@pytest.mark.parametrize("method", ["generate", "check_step"])
def test_interrupted_step_is_repeated_and_counted(method, failing_call, monkeypatch):
    whole = train_in_loop(make_policy(), make_data(sampler="gvm"), 4, lr=0)
    owner = TransformersEngine if method == "generate" else PlainLearner
    original = getattr(owner, method)
    calls = []

    def interrupt_once(*arguments):
        calls.append(original(*arguments))
        if len(calls) == failing_call:
            raise KeyboardInterrupt
        return calls[-1]

    monkeypatch.setattr(owner, method, interrupt_once)
    data = make_data(sampler="gvm")
    policy = make_policy()
    steps = []
    with pytest.raises(KeyboardInterrupt):
        for rollouts in data.rollouts(policy):
            steps.append((rollouts, 0))
    steps += train_in_loop(policy, data, 4 - len(steps), lr=0)
    assert responses_of(steps) == responses_of(whole)
    assert data.rollout_metrics["responses/train"] == sum(len(x) for x, _ in steps)


def test_state_dict_resumes_a_loop(tmp_path):
    whole = make_policy()
    whole_data = make_data(sampler=GVM(reuse=True))
    train_in_loop(whole, whole_data, 4)
    policy = make_policy()
    data = make_data(sampler=GVM(reuse=True))
    train_in_loop(policy, data, 2)
    torch.save(data.state_dict(), tmp_path / "data.pt")
    data = make_data(sampler=GVM(reuse=True))
    data.load_state_dict(torch.load(tmp_path / "data.pt", weights_only=True))
    train_in_loop(policy, data, 2)
    assert distance(policy, whole) == 0
    assert data.rollout_metrics["tokens"] == whole_data.rollout_metrics["tokens"]


def test_reloaded_policy_keeps_the_totals_and_the_pilots(tmp_path):
    whole_data = make_data(sampler=GVM(reuse=True))
    whole = train_in_loop(make_policy(), whole_data, 3)
    policy = make_policy()
    data = make_data(sampler=GVM(reuse=True))
    steps = train_in_loop(policy, data, 2)
    data.save_policy(tmp_path)
    steps += train_in_loop(load_policy(str(tmp_path)), data, 1)
    assert responses_of(steps) == responses_of(whole)
    for name in ("responses", "tokens", "updates"):
        assert data.rollout_metrics[name] == whole_data.rollout_metrics[name]


def test_peft_model_trains_and_saves_an_adapter_that_peft_loads(tmp_path):
    torch.manual_seed(0)
    config = LoraConfig(r=4, lora_alpha=16, lora_dropout=0.1, target_modules=["q_proj", "v_proj"])
    policy = get_peft_model(AutoModelForCausalLM.from_pretrained(TINY), config).train()
    steps = train_in_loop(policy, make_data(sampler="gvm"), 3, lr=0.5)
    assert largest_gap(steps) < 1e-4
    assert logprob_gap(policy, steps[0][0]) > 1e-2
    policy.eval().save_pretrained(tmp_path)
    base = AutoModelForCausalLM.from_pretrained(TINY)
    ids = torch.tensor([steps[0][0].prompt_ids(0)])
    with policy.disable_adapter():
        torch.testing.assert_close(policy(ids).logits, base(ids).logits)
    loaded = PeftModel.from_pretrained(base, tmp_path)
    torch.testing.assert_close(loaded(ids).logits, policy(ids).logits)


@pytest.mark.sweep("1", "3")
@pytest.mark.parametrize("first_lost_sync", [0, 1, 3])
def test_engine_with_other_weights_is_detected(first_lost_sync, monkeypatch):
    load_weights = TransformersEngine.load_weights

    def load_wrong_weights(engine, named_tensors, version):
        factor = 0.5 if version >= first_lost_sync else 1.0
        load_weights(engine, ((name, factor * x) for name, x in named_tensors), version)

    monkeypatch.setattr(TransformersEngine, "load_weights", load_wrong_weights)
    data = make_data()
    with pytest.raises((RuntimeError, UserError), match="differ from the trainer's"):
        train_in_loop(make_policy(), data, 5)
    assert data.rollout_metrics.get("updates", 0) == first_lost_sync


def test_diverged_weights_are_named():
    policy = make_policy()
    with pytest.raises(UserError, match="weights are not finite.*your loss"):
        for _ in islice(make_data().rollouts(policy), 2):
            policy.model.norm.weight.data.fill_(torch.nan)


def test_calls_that_need_a_policy_or_a_trainer_say_so():
    data = make_data()
    with pytest.raises(UserError, match="needs a loaded model"):
        data.rollouts("tiny")
    with pytest.raises(UserError, match="need a Trainer"):
        data.train_dataloader()
    with pytest.raises(UserError, match="no policy to save"):
        data.save_policy("unused")
    with pytest.raises(UserError, match="no state before"):
        data.state_dict()
    data.load_state_dict({"rollout_step": 3})
    assert data.state_dict() == {"rollout_step": 3}


def test_sampler_logs_to_the_metrics_and_is_told_of_missing_verdicts(caplog):
    class Logging(GVM):
        def observe(self, observation):
            self.log("mine/prompts", len(observation.prompts))
            super().observe(observation)

    data = make_data(sampler=Logging(), reward=toy_runs.varied)
    ((rollouts, _),) = train_in_loop(make_policy(), data, 1)
    assert data.rollout_metrics["mine/prompts"] > 0
    assert "Logging needs to know which responses are correct" in caplog.text


@pytest.mark.heavy
def test_frozen_policy_generates_episodes_with_tools():
    data = make_data(environment="calculator", max_prompt_tokens=1024, sampler=Uniform())
    policy = make_policy().requires_grad_(False)
    with torch.inference_mode():
        (rollouts,) = islice(data.rollouts(policy), 1)
    assert all(episode is not None for episode in rollouts.episodes)
    assert logprob_gap(policy, rollouts) < 1e-4


@pytest.mark.parametrize(
    "settings, named",
    [
        ({"max_staleness": 1}, "max_staleness=1"),
        ({"prefetch": True}, "pipeline=one_step"),
        ({"partial_rollout_tokens": 2}, "partial_rollout_tokens=2"),
        ({"offload_trainer": True}, "offload_trainer=True"),
        ({"engine": "transformers_process"}, "runs in another process"),
    ],
)
def test_unsupported_setting_is_named(settings, named):
    with pytest.raises(UserError, match=f"{named}.* is not supported with your own"):
        next(make_data(**settings).rollouts(make_policy()))


def test_several_processes_are_rejected(monkeypatch):
    policy = make_policy()
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(UserError, match="2 processes is not supported"):
        next(make_data().rollouts(policy))
