"""Pilots train once, in the rollout step of their prompt, and are counted once."""

from dataclasses import replace

import pandas as pd
import pytest
import torch
from lightning import Callback
from lightning.pytorch.callbacks import ModelCheckpoint

from rlzoo import GVM
from rlzoo.logs.limits import Limits, run_length, step_costs
from rlzoo.report.objective import load_groups
from rlzoo.rollouts.saved import restore_rollouts, rollouts_state
from rlzoo.types import Episode
from rlzoo_bench._equal import equal_but_time
from tests.helpers import warm
from tests.helpers.forked import forks_for_spawn
from tests.helpers.recorded import recorded_rollouts
from tests.lightning_table.programs import fit, make_data, weights

NOISE = "+reward.parts.noise._target_=tests.lightning_table.programs.checksum"
EPOCH = ("sampler=gvm", "datamodule.prompts_per_epoch=12", "datamodule.temperature=1.5", NOISE)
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
@pytest.mark.parametrize(
    "options", [(), ("algo=raft_pp",), ("algo=ppo",), PIPELINE], ids=lambda x: "".join(x[:1])
)
def test_every_pilot_trains_once_also_after_a_resume(options, tmp_path):
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    options = (*EPOCH, *options, "val_every=1", "limits.max_responses=48")
    warm.passed(whole, *options)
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

    warm.passed(resumed, *options, "+callbacks.stop._target_=tests.rollouts.test_pilot_buffer.Stop")
    assert set(read(resumed, "step")["rollout_step"]) == {0}
    warm.passed(resumed, *options, "ckpt_path=last")
    assert not equal_but_time(whole / "metrics.csv", resumed / "metrics.csv")


@pytest.mark.slow
def test_first_step_trains_on_no_pilot_of_older_weights(tmp_path):
    warm.passed(tmp_path, *EPOCH, "sampler.reuse=first_step", "limits.max_responses=56")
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


def test_checkpoint_holds_responses_with_tools(tmp_path):
    rollouts = replace(recorded_rollouts((2,)), episodes=[Episode(turns=3, calls=2), None])
    torch.save(rollouts_state(rollouts), tmp_path / "state")
    state = torch.load(tmp_path / "state", weights_only=True)
    first, second = restore_rollouts(state, rollouts.prompts).episodes
    assert (first.turns, first.calls, second) == (3, 2, None)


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
