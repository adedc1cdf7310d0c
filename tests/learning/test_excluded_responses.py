"""Unverifiable responses, and truncated ones with `truncated=drop`, change neither training nor
budgets."""

import pytest
import torch
from lightning import Trainer

import rlzoo
from rlzoo.callbacks.rollout_log import rollout_metrics
from rlzoo.loop import prepare_updates
from rlzoo.rewards.base import Verdict
from rlzoo.samplers import GRESO, GVM, Dynamic, Neyman, Observation
from rlzoo.types import Rollouts
from tests.helpers import zoo
from tests.helpers.recorded import judged, recorded_rollouts
from tests.reference.runs import is_odd

REWARDS = [1.0, 1.0, 1.0, 0.0, 0.0, 1.0, 0.0, 0.0]
EXCLUDED = [3, 4, 5, 6]  # of groups of 4 and 4: one response of the first, three of the second


def rollouts_with_excluded() -> Rollouts:
    """Two that are unverifiable, and two truncated."""
    rollouts = judged(recorded_rollouts((4, 4)), REWARDS)
    rollouts.verdicts[EXCLUDED[::2]] = int(Verdict.UNVERIFIABLE)
    rollouts.rewards[EXCLUDED[::2]] = 0.0
    rollouts.truncated[EXCLUDED[1::2]] = True
    return rollouts


@zoo.each_kind
def test_an_excluded_response_changes_no_update(name: str) -> None:
    algo, rollouts = zoo.build(name, overlong_filter=True), rollouts_with_excluded()
    included = [i for i in range(len(rollouts)) if i not in EXCLUDED]
    expected = zoo.prepared(algo, rollouts.at(included))
    for batch, other in zip(zoo.prepared(algo, rollouts), expected, strict=True):
        assert batch.divisor == other.divisor
        for key, values in other.tensors().items():
            assert torch.equal(getattr(batch, key), values), key
    assert rollouts.selected is not None and not rollouts.selected[EXCLUDED].any()
    for scores in rollouts.scores.values():  # files of rollouts have a column of them
        assert not any(len(scores[i]) for i in EXCLUDED) and len(scores) == len(rollouts)


def test_a_group_with_one_response_left_has_advantage_0() -> None:
    rollouts, algo = rollouts_with_excluded(), zoo.build("grpo", overlong_filter=True)
    zoo.prepared(algo, rollouts)
    prepare_updates(rollouts, algo)
    assert rollouts.advantages is not None and rollouts.advantages.tolist() == [0.0] * 8


@pytest.mark.parametrize("allocator", [GVM, Neyman, GRESO])
def test_an_excluded_response_changes_no_estimate(allocator: type) -> None:
    rollouts = judged(recorded_rollouts((4, 4, 4)), [1.0, 0.0, 0.0, 0.0, *REWARDS])
    rollouts.verdicts[[1, 2]] = int(Verdict.UNVERIFIABLE)
    observer, expected = allocator(), allocator()
    observer.observe(Observation.from_rollouts(rollouts, [1.0, 2.0, 1.0]))
    expected.observe(Observation.from_rollouts(rollouts.at([0, *range(3, 12)]), [1.0, 2.0, 1.0]))
    assert str(observer.state_dict()) == str(expected.state_dict())


@pytest.mark.filterwarnings("error")
def test_prompt_with_excluded_responses_changes_no_estimate() -> None:
    rollouts = judged(recorded_rollouts((2, 2)), [1.0, 0.0, 0.0, 0.0])
    rollouts.verdicts[2:] = int(Verdict.UNVERIFIABLE)
    seen = Observation.from_rollouts(rollouts, [1.0, 0.0])
    gvm, greso, dynamic = GVM(), GRESO(), Dynamic()
    for allocator in (gvm, greso, dynamic):
        allocator.observe(seen)
    assert gvm.accept_rates == {"p0": 0.5} and greso.visits == {}
    assert dynamic.done("p0") and not dynamic.done("p1")  # another prompt takes its place


@pytest.mark.slow
@pytest.mark.sweep("GVM")
@pytest.mark.parametrize("sampler_class", [GVM, Neyman, GRESO])
def test_overlong_filter_hides_truncated_ones_from_samplers(sampler_class, tmp_path, monkeypatch):
    sampler = sampler_class()
    observations = []
    monkeypatch.setattr(sampler, "observe", observations.append)
    sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 4, "responses_per_step": 8}
    # The limit truncates every response.
    data = rlzoo.RolloutDataModule(
        "arithmetic", reward=is_odd, num_train=8, num_val=1, max_response_tokens=2, **sizes
    )
    quiet = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
    trainer = Trainer(max_epochs=1, callbacks=[sampler], default_root_dir=tmp_path, **quiet)
    trainer.fit(rlzoo.GRPO("tiny", overlong_filter=True), datamodule=data)
    assert observations
    assert not any(observation.num_responses.any() for observation in observations)


@pytest.mark.parametrize(("excluded", "share"), [([], 0), ([3], 0.5), ([*range(8)], 1)])
def test_degenerate_groups_ignore_excluded_responses(excluded: list[int], share: float) -> None:
    rollouts = judged(recorded_rollouts((4, 4)), REWARDS)
    rollouts.verdicts[excluded] = int(Verdict.UNVERIFIABLE)
    assert rollout_metrics(rollouts)["degenerate_groups"] == share
