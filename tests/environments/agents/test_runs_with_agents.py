"""Whole runs of an agent: resumed, replayed, on two ranks, in a Trainer, evaluated and asked."""

import asyncio
import json
import sys
import warnings

import lightning
import pandas as pd
import pytest
import torch

import rlzoo
import rlzoo.cli.evaluate
from rlzoo.environments.agents.episodes import AgentEpisodes
from rlzoo.rollouts.generate import RolloutGenerator
from tests.environments.agents.scripted import ask, say
from tests.environments.calling import assert_same_weights, rollouts
from tests.helpers import forked, warm

pytestmark = pytest.mark.slow

RUN = (
    *warm.SMALL,
    "agent=tests.environments.agents.test_runs_with_agents.second_opinion",
    "engine=transformers",
    "algo.old_logprobs=trainer",  # as a replay
    "algo.scale_by_std=false",
)
SIZES = {"prompts_per_epoch": 4, "responses_per_step": 8, "responses_per_prompt": 2}


async def second_opinion(client, question):
    """Two calls at once, and one that reads a part of their answers: three sequences."""
    replies = await asyncio.gather(ask(client, question), ask(client, f"{question} Be brief."))
    first, second = (reply.choices[0].message.content for reply in replies)
    reply = await ask(client, f"{first[-6:]} or {second[-6:]}?", max_tokens=4)
    return f"{reply.choices[0].message.content} Settled: {first}"


def gives_up(client, question):
    say(client, question, max_tokens=1)
    raise ValueError("no idea")


def numbers_of_calls(table):
    return {len(json.loads(turns)) for turns in table["turns"]}


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """A run that nothing stopped."""
    run_dir = tmp_path_factory.mktemp("agent") / "run"
    warm.passed(run_dir, *RUN, "val_every=2", small=False)
    return run_dir


def test_a_run_counts_episodes_and_only_sampled_tokens(whole):
    table = rollouts(whole)
    metrics = pd.read_csv(whole / "metrics.csv")
    assert len(table) == 32
    assert numbers_of_calls(table) == {3}
    assert set(metrics["agent/sequences"].dropna()) == {3}
    assert table["length"].tolist() == table["generated"].map(sum).tolist()
    assert set(table["verdict"]) == {"right", "wrong"}
    assert metrics["logprob_gap/max"].max() < 1e-3
    assert metrics["val/avg_at_2"].max() > 0


def test_a_run_that_failed_between_calls_resumes_equally(whole, tmp_path):
    sample = RolloutGenerator.sample

    def fail(self, wait_for):
        raise RuntimeError("between two calls")

    def sample_until_failure(self, request, *arguments, **options):
        if (request.stream, request.rollout_step) == ("train", 1):
            patch.setattr(AgentEpisodes, "take", fail)
        return sample(self, request, *arguments, **options)

    options = (*RUN, "callbacks.validation=null")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RolloutGenerator, "sample", sample_until_failure)
        assert "between two calls" in warm.run(tmp_path, *options, small=False).output
    warm.passed(tmp_path, *options, "ckpt_path=last", small=False)
    pd.testing.assert_frame_equal(rollouts(tmp_path), rollouts(whole))
    assert_same_weights(whole, tmp_path)


def test_recorded_episodes_give_the_same_updates(whole, tmp_path):
    replay = (f"replay={whole / 'rollouts'}", "limits.max_responses=null", "engine=transformers")
    warm.passed(tmp_path, *replay, "algo.scale_by_std=false", "callbacks.validation=null")
    assert_same_weights(whole, tmp_path)


@pytest.mark.heavy
def test_two_ranks_generate_the_episodes_of_one(whole, tmp_path):
    options = [*RUN, "report=false", "callbacks.validation=null", "trainer.devices=2"]
    ranks = forked.Ranks("rlzoo.run", [*options, f"run_dir={tmp_path / 'run'}"], tmp_path / "out")
    assert ranks.wait(240) == 0, ranks.communicate()[0]
    columns = ["prompt_id", "response_ids", "generated", "reward"]
    first_steps = [rollouts(path, "step_000000*")[columns] for path in (tmp_path / "run", whole)]
    pd.testing.assert_frame_equal(*first_steps)


@pytest.mark.heavy
def test_calls_reach_an_engine_in_another_process_while_the_policy_trains(tmp_path):
    options = ("pipeline=one_step", "algo.tis_cap=2.0", "engine=transformers_process")
    with forked.forks_for_spawn():
        warm.passed(tmp_path, *RUN, *options, "callbacks.validation=null", small=False)
    assert numbers_of_calls(rollouts(tmp_path)) == {3}


@pytest.mark.heavy
def test_a_trial_runs_the_agent(tmp_path):
    options = (
        "agent=tests.environments.agents.test_runs_with_agents.gives_up",
        "limits.max_responses=16",
    )
    output = warm.passed(tmp_path, *warm.SMALL, *options, "trial=true", small=False)
    assert "The agent gives_up raised ValueError: no idea" in output


def test_evaluation_and_questions_use_the_agent_of_the_run(whole, tmp_path, monkeypatch, capsys):
    suite = ("eval=arithmetic", "eval.arithmetic.data.num_test=4", "eval.arithmetic.k=1")
    monkeypatch.setattr(sys, "argv", ["evaluate", f"model={whole}", f"run_dir={tmp_path}", *suite])
    with warm.process_kept():
        rlzoo.cli.evaluate.main()
    assert numbers_of_calls(pd.read_parquet(tmp_path / "responses")) == {3}
    monkeypatch.setattr(sys, "argv", ["evaluate", f"rescore={tmp_path}"])
    with warm.process_kept(), pytest.raises(SystemExit):
        rlzoo.cli.evaluate.main()
    assert "the agent's return value" in capsys.readouterr().err
    (answer,) = rlzoo.load(whole).generate(["What is 5 + 3?"])
    assert " Settled: " in answer


def test_a_subclass_in_a_trainer_sees_the_turns_of_whole_groups(tmp_path):
    seen = []

    class Watching(rlzoo.GRPO):
        def compute_advantages(self, rollouts):
            seen.extend(map(len, rollouts.turns))
            return super().compute_advantages(rollouts)

    def solve(client, question):
        return float(len(say(client, say(client, question)[:4] + "?")) % 2)

    algo = Watching("tiny", lr=1e-3, updates=1)
    data = rlzoo.RolloutDataModule("arithmetic", agent=solve, max_response_tokens=24, **SIZES)
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        limit_val_batches=0,
        callbacks=[rlzoo.GVM()],
        default_root_dir=tmp_path,
    )
    trainer.fit(algo, datamodule=data)
    start = rlzoo.models.policy.load_policy("tiny")
    assert set(seen) == {2}
    assert not all(map(torch.equal, algo.policy.parameters(), start.parameters(), strict=True))


def warns(client, question):
    warnings.warn("about my own code", RuntimeWarning, stacklevel=1)
    return say(client, question, max_tokens=1)


@pytest.mark.filterwarnings("default")
def test_pythons_warning_about_the_agent_reaches_the_terminal(tmp_path):
    options = (f"agent={__name__}.warns", "limits.max_responses=16", "callbacks.validation=null")
    assert "about my own code" in warm.passed(tmp_path, *options)
