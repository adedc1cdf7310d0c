"""Pilots train once, in the rollout step of their prompt, and are counted once."""

from dataclasses import replace
from types import SimpleNamespace

import pandas as pd
import pytest
import torch
from lightning import Callback
from lightning.pytorch.callbacks import ModelCheckpoint

from rlzoo import GVM, as_reward
from rlzoo.engines.base import Response, SamplingParams
from rlzoo.evaluation.report.objective import load_groups
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.limits import Limits, run_length, step_costs
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.pilot_buffer import PilotBuffer
from rlzoo.rollouts.saved import restore_rollouts, rollouts_state
from rlzoo.types import Episode, Prompt
from rlzoo_bench.helpers._equal import equal_but_time
from tests.helpers import warm
from tests.helpers.forked import forks_for_spawn
from tests.helpers.parity_runs import PARITY
from tests.helpers.recorded import recorded_rollouts
from tests.lightning_table.programs import fit, make_data, weights

EPOCH = (*PARITY, "sampler=gvm", "datamodule.prompts_per_epoch=12")
PIPELINE = ("pipeline=one_step", "engine=transformers_process", "algo.tis_cap=2.0")


class Stop(Callback):
    def on_train_batch_start(self, trainer, *args):
        trainer.should_stop = True


@pytest.fixture(autouse=True)
def forked_engines():
    with forks_for_spawn():
        yield


def read(run_dir, kind):
    files = sorted(run_dir.glob(f"rollouts/{kind}_*.parquet"))
    return pd.concat(map(pd.read_parquet, files), ignore_index=True)


def logprobs_by_prompt(rows):
    return rows.groupby("prompt_id")["sampler_logprobs"].agg(lambda x: [*map(list, x)]).to_dict()


@pytest.mark.slow
@pytest.mark.sweep("algo=raft_pp")
@pytest.mark.parametrize(
    "options", [(), ("algo=raft_pp",), ("algo=ppo",), PIPELINE], ids=lambda x: "".join(x[:1])
)
def test_every_pilot_trains_once_also_after_a_resume(options, tmp_path):
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    options = (*EPOCH, *options, "val_every=1", "limits.max_responses=48")
    warm.passed(whole, *options, small=False)
    pilots, trained = read(whole, "pilots"), read(whole, "step")
    first_two = trained.groupby("prompt_id").head(2)
    assert logprobs_by_prompt(first_two) == logprobs_by_prompt(pilots)
    assert set(trained["rollout_step"]) == {0, 1, 2}
    last = trained[trained["rollout_step"] == 2]
    assert last["policy_version"].min() > 0
    expected_ages = last["policy_version"] * last.index.isin(first_two.index)
    assert [*map(set, last["token_ages"])] == [{age} for age in expected_ages]

    totals = pd.read_csv(whole / "metrics.csv").iloc[-1]
    assert (totals["responses"], totals["responses/pilot"]) == (48, 0)
    assert totals["tokens"] == trained["length"].sum()
    groups, _ = load_groups(whole / "rollouts")
    assert (groups.num_groups * (groups.correct + groups.wrong)).sum() == 48

    stop = "+callbacks.stop._target_=tests.rollouts.test_pilot_buffer.Stop"
    warm.passed(resumed, *options, stop, small=False)
    assert set(read(resumed, "step")["rollout_step"]) == {0}
    warm.passed(resumed, *options, "ckpt_path=last", small=False)
    assert not equal_but_time(whole / "metrics.csv", resumed / "metrics.csv")


@pytest.mark.slow
def test_first_step_trains_on_no_pilot_of_older_weights(tmp_path):
    options = ("sampler.reuse=first_step", "limits.max_responses=56", "callbacks.validation=null")
    warm.passed(tmp_path, *EPOCH, *options, small=False)
    pilots, trained = read(tmp_path, "pilots"), read(tmp_path, "step")
    assert "token_ages" not in trained and trained["rollout_step"].max() == 2
    first = trained[trained["rollout_step"] == 0].groupby("prompt_id").head(2)
    assert logprobs_by_prompt(first) == logprobs_by_prompt(pilots[pilots["reused"]])


@pytest.mark.slow
def test_trainer_resumes_between_pilots_and_their_step(tmp_path):
    each_step = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
    whole = fit(tmp_path, GVM(), each_step)
    resumed = fit(tmp_path, GVM(), each_step, ckpt_path=tmp_path / "step=2.ckpt")
    assert resumed.lightning_module.ledger.responses == 16
    assert torch.equal(weights(whole.lightning_module), weights(resumed.lightning_module))


class TiedEngine:
    """The k-th response to a prompt is the token 5 + k, with k + 1 near ties."""

    def generate(self, requests, params, version, on_response):
        groups = [[self.respond(k) for k in range(len(x.seeds))] for x in requests]
        for i, group in enumerate(groups):
            for k, response in enumerate(group):
                on_response(i, k, response)
        return groups

    def respond(self, k):
        return Response(torch.tensor([5 + k]), -torch.ones(1), False, k + 1)


class Troubled:
    """A reward that fails on the prompt p0, and cannot parse the reference answer of p1."""

    by_response = True

    def __call__(self, prompts, texts, truncated):
        if any(prompt.id == "p0" for prompt in prompts):
            raise ValueError("p0")
        self.unparsed_references = [prompt.id for prompt in prompts if prompt.id == "p1"]
        return [0.0] * len(prompts)


def test_pilots_count_in_the_step_that_trains_on_them(tmp_path):
    prompts = [Prompt(f"p{i}", "?", "1", token_ids=(3,)) for i in range(3)]
    settings = (SamplingParams(1.0, 4), Ledger(), ProgressBars(enabled=False), 0)
    generator = RolloutGenerator(
        TiedEngine(), as_reward(Troubled()), load_tokenizer("tiny"), *settings
    )
    buffer = PilotBuffer()
    buffer.fill(generator.generate(prompts, [3] * 3, "pilot", 0), {"p0": 2, "p1": 1, "p2": 3})
    torch.save(buffer.state_dict(), tmp_path / "state")
    buffer.load_state_dict(torch.load(tmp_path / "state", weights_only=True))
    counts = []
    data = SimpleNamespace(order=SimpleNamespace(chosen=SimpleNamespace(prompts=prompts)))
    for due in (prompts[:2], prompts[2:]):
        step = buffer.add_to(generator.generate(prompts[2:], [1], "train", 0), due, data, generator)
        counts.append((len(step), step.failed, step.num_unparsed_references, step.num_near_ties))
    assert counts == [(4, {"": 2}, 1, 5), (4, {}, 0, 7)]


def test_aborted_pilot_gets_the_lowest_reward_of_its_step():
    step = replace(recorded_rollouts((2,)), rewards=torch.tensor([-3.0, 1.0]))
    episodes = [Episode(error="KeyError"), Episode()]
    pilots = replace(recorded_rollouts((2,)), rewards=torch.zeros(2), episodes=episodes)
    buffer = PilotBuffer()
    buffer.fill(pilots, {pilots.prompts[0].id: 2})
    generator = RolloutGenerator(None, as_reward(Troubled()), None, None, Ledger(), None, 0)
    step = buffer.add_to(step, step.prompts, None, generator)
    assert step.rewards.tolist() == [-3.0, 0.0, -3.0, 1.0]


def test_checkpoint_holds_responses_with_tools(tmp_path):
    rollouts = replace(recorded_rollouts((2,)), episodes=[Episode(turns=3, calls=2), None])
    torch.save(rollouts_state(rollouts), tmp_path / "state")
    state = torch.load(tmp_path / "state", weights_only=True)
    first, second = restore_rollouts(state, rollouts.prompts).episodes
    assert (first.turns, first.calls, second) == (3, 2, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sampler, settings, steps",
    [
        (GVM(), {}, 6),
        (GVM(reuse=False), {}, 4),
        (GVM(weighting="unbiased"), {}, 4),
        (GVM(), {"partial_rollout_tokens": 4}, 4),
    ],
)
def test_only_pilots_that_cannot_train_shorten_a_run(sampler, settings, steps):
    costs = step_costs(sampler, make_data(**settings), updates=1, prompts=4)
    assert run_length(Limits(max_responses=48), costs)[0] == steps
