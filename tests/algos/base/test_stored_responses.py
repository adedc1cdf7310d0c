"""Experience replay: stored responses train as new ones do, but for their weights and costs."""

import io
import os
import signal
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from lightning import Callback
from lightning.pytorch.plugins.precision import Precision

from rlzoo.algos.base.flops import training_flops
from rlzoo.algos.base.microbatch import corrected_batch
from rlzoo.data.lazy import as_lazy
from rlzoo.errors import UserError
from rlzoo.logs.status import read_status
from rlzoo.loop import prepare_updates, stored_responses
from rlzoo.loop.checks.signal import missing_signal
from rlzoo.samplers import PODS
from rlzoo.types import Episode
from tests.helpers import warm
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build, each_kind, gradient, prepared
from tests.loop.whole_runs import assert_same_run, run, summary_of


def replaying(name, responses, **options):
    algo = build(name, **options)
    algo.stored_responses = lambda rollouts: responses
    return algo


@each_kind
def test_stored_responses_have_the_gradient_of_new_ones(name):
    order = torch.randperm(9, generator=torch.Generator().manual_seed(len(name))).tolist()
    whole = judged(recorded_rollouts((3, 2, 4)), [1, 0, 0, 1, 0, 0, 1, 1, 0]).at(order)
    whole.parts = {"accuracy": whole.rewards}
    new = whole.at(range(6))
    options = {"tis_cap": 2.0} if build(name, configure=False).uses_advantages else {}
    plain = build(name, **options)
    algo = replaying(name, [whole.store(i) for i in range(6, 9)], **options)
    expected = gradient(plain, whole)
    assert expected.any()
    torch.testing.assert_close(gradient(algo, new), expected)
    counts = algo.ledger.counts
    assert counts["backward/training"] == plain.ledger.counts["backward/training"]
    assert training_flops(algo, new) == training_flops(plain, whole)
    assert counts["tokens/stored"] == whole.lengths[6:].sum() and algo.ledger.tokens == 0
    assert sum(n for key, n in counts.items() if key.startswith("fate/")) == new.lengths.sum()
    torch.testing.assert_close(new.advantages, whole.advantages[:6], equal_nan=True)


@pytest.mark.parametrize("version", [0, 50])  # the second is of another run
def test_weights_follow_stored_logprobs_and_the_gap_does_not(version):
    whole = judged(recorded_rollouts((3,)), [0, 0, 1])
    prepared(build("grpo"), whole)
    whole.engine_logprobs = whole.scores["old_logprobs"]
    response = whole.store(2) | {"policy_version": version}
    response["logprobs"] += torch.tensor(4.0).log()
    algo = replaying("grpo", [response])
    new = replace(whole.at([0, 1]), rollout_step=0)
    (batch,) = prepared(algo, new)
    weighted = corrected_batch(algo, batch, batch.old_logprobs).advantages
    torch.testing.assert_close(weighted, batch.advantages * torch.where(batch.correct, 0.25, 1))
    assert algo.mismatch.mean < 1e-5 and missing_signal(new, algo) is None


def test_response_with_tools_passes_a_checkpoint_and_a_sampler():
    rollouts = judged(recorded_rollouts((4,)), [0, 0, 1, 1])
    rollouts.generated = [torch.arange(len(x)) != 1 for x in rollouts.responses]
    rollouts.episodes = [Episode(2, 1)] * 4
    file = io.BytesIO()
    torch.save([rollouts.store(3), rollouts.store(2) | {"truncated": True}], file)
    responses = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    algo = replaying("grpo", responses, overlong_filter=True)
    prepared(algo, rollouts)  # gives it a Trainer
    prepare_updates(rollouts, algo, sampler=PODS(group_size=2))
    trained = rollouts.with_stored
    assert trained.is_stored.tolist() == [False, False, True]
    assert trained.generated[2].equal(rollouts.generated[3])
    assert trained.episodes[2] == Episode(2, 1)


def test_responses_to_other_prompts_train_and_keep_their_rewards():
    whole = judged(recorded_rollouts((3, 2, 3)), [1, 0, 0, 1, 0, 0, 1, 1])
    whole.score_records = [object()] * 8
    new = replace(whole.at([0, 1]), prompts=whole.prompts[:1])
    algo = replaying("grpo", [whole.store(i) for i in range(2, 8)])
    data = SimpleNamespace(train_prompts=as_lazy(whole.prompts[::-1]))
    algo.trainer = SimpleNamespace(
        world_size=1, global_rank=0, precision_plugin=Precision(), datamodule=data
    )
    calls = []
    prepare_updates(new, algo, score_groups=calls.append)
    trained = new.with_stored
    assert trained.prompts == whole.prompts and new.prompts == whole.prompts[:1]
    assert trained.group_ids.equal(whole.group_ids) and trained.needs_forward.all()
    # A reward that compares responses scores only those that have a record.
    ((_, rescored),) = calls
    assert [x is not None for x in rescored.score_records] == [True] + [False] * 5

    data.train_prompts = as_lazy(whole.prompts[:2])
    with pytest.raises(UserError, match="'p2', which is neither in this rollout step nor in the"):
        prepare_updates(new, algo)
    with pytest.raises(UserError, match="'p2', .* pass the original run's data="):
        prepare_updates(replace(new, replayed=True), algo)


RESPONSE = recorded_rollouts().store(0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "result, message",
    [
        (None, "a NoneType"),
        (recorded_rollouts(), "a Rollouts"),
        ([[RESPONSE]], "a list with a list"),
        ([{"prompt_id": "p0"}], "without answer, "),
        ([RESPONSE | {"prompt_id": 3}], "the prompt_id 3"),
        ([RESPONSE | {"logprobs": torch.zeros(99)}], "99 logprobs"),
        ([RESPONSE], "different responses on different ranks"),
    ],
)
def test_wrong_result_of_the_hook_is_explained(result, message, monkeypatch):
    monkeypatch.setattr(stored_responses, "all_gather", lambda own: [own, []])
    algo = replaying("grpo", result, configure=False)
    with pytest.raises(UserError, match=f"GRPO.stored_responses returned .*{message}"):
        prepare_updates(recorded_rollouts(), algo)


class Kills(Callback):
    """Kills all ranks in the third rollout step of a run that was not resumed."""

    def on_train_batch_start(self, trainer, algo, *_):
        if algo.rollout_step == 2 and trainer.ckpt_path is None:
            trainer.strategy.barrier()
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.heavy
def test_example_on_two_ranks_is_killed_and_resumes_exactly(tmp_path):
    options = (
        *(*warm.SMALL, "report=false", "algo=examples.experience_replay.Replay"),
        *("data.num_train=8", "limits.max_responses=80", "trainer.devices=2"),
        "callbacks.checkpoint.every=1",
    )
    run(tmp_path / "whole", *options)
    summary = summary_of(tmp_path / "whole")
    assert summary["responses"] == 80 and summary["ledger"]["responses/stored"] > 0
    killed = tmp_path / "killed"
    options += (f"+callbacks.kills._target_={__name__}.Kills",)
    run(killed, *options, expected=-signal.SIGKILL)
    assert read_status(killed).describe().startswith("Died after step 2 of 5")
    run(killed, *options, "ckpt_path=last")
    assert_same_run(killed, tmp_path / "whole")
    assert read_status(killed).state == "finished"
