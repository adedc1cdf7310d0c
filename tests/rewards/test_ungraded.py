"""A failure of a judge, a server or an environment is no result of the policy, from the call of the
reward to the scores of a validation and of an evaluation."""

import itertools
import signal
import time
from statistics import fmean

import pytest
import torch

from rlzoo.callbacks.source_metrics import training_scores, ungraded
from rlzoo.callbacks.validation import mean_scores
from rlzoo.data.rollout_files import read_rollouts, write_rollouts
from rlzoo.engines.base import SamplingParams
from rlzoo.evaluation.conditions import CONDITIONS
from rlzoo.evaluation.metrics import suite_metrics
from rlzoo.evaluation.responses import read_responses, rescore
from rlzoo.evaluation.suites import SOBER, PreparedSuite
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.rewards.calling import Part
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Episode, Prompt
from tests.rollouts.voting import TOKENIZER, Voters

K = 4
PROMPTS = [Prompt(f"p{i}", f"{i}?", "1", token_ids=(3, 4 + i), source="s") for i in range(6)]
IS_UNGRADED = {"no score": True, "outage": True, "error": False, "None": False}


def accuracy(prompts, texts, truncated):
    return [float(text[0] == "1") for text in texts]


class Failing:
    """As `accuracy`, but it fails on the responses that begin with 3 while it is down."""

    def __init__(self, failure: str, by_group: bool) -> None:
        self.failure = failure
        self.excludes = failure == "no score"
        self.by_group = by_group
        self.by_response = not by_group
        self.is_down = True

    def __call__(self, prompts, texts, truncated):
        fails = [self.is_down and text[0] == "3" for text in texts]
        if any(fails) and self.failure in ("outage", "error"):
            raise ConnectionError if self.failure == "outage" else KeyError
        return [None if x else float(text[0] == "1") for x, text in zip(fails, texts, strict=True)]

    def unscored(self, texts: list[str]) -> list[bool]:
        fails = [text[0] == "3" for text in texts]
        loses_group = self.by_group and self.failure == "outage"
        return [any(fails)] * len(texts) if loses_group else fails


def make_generator(reward: WeightedReward) -> RolloutGenerator:
    bars = ProgressBars(enabled=False)
    return RolloutGenerator(Voters(), reward, TOKENIZER, SamplingParams(1.0, 4), Ledger(), bars, 0)


def texts_of(rollouts) -> list[str]:
    return [*map(TOKENIZER.decode, rollouts.responses)]


@pytest.mark.slow
@pytest.mark.quick("outage-True-beside", "no score-False-alone")
@pytest.mark.parametrize(
    ("failure", "by_group", "place"),
    [
        case
        for case in itertools.product(IS_UNGRADED, [False, True], ["alone", "beside", "source"])
        if case[2] != "beside" or IS_UNGRADED[case[0]]
    ],
)
def test_accuracies_leave_out_only_what_the_policy_has_not_caused(
    failure, by_group, place, tmp_path, caplog
):
    failing = Failing(failure, by_group)
    parts = {"accuracy": Part(accuracy), "f": Part(failing, 0.0)} if place == "beside" else {}
    reward = WeightedReward(parts or {"accuracy": Part(failing)})
    if place == "source":
        reward = RewardBySource(WeightedReward({"accuracy": Part(accuracy)}), {"s": reward})
    rollouts = make_generator(reward).generate(PROMPTS, [K] * len(PROMPTS), "val", 0)

    texts = texts_of(rollouts)
    groups = [texts[i : i + K] for i in range(0, len(texts), K)]
    outcomes = [
        [None if fails else float(text[0] == "1") for text, fails in zip(x, flags, strict=True)]
        for x, flags in zip(groups, map(failing.unscored, groups), strict=True)
    ]
    scored = [own for group in outcomes if (own := [x for x in group if x is not None])]
    graded = scored if IS_UNGRADED[failure] else [[x or 0 for x in group] for group in outcomes]
    expected = {
        f"avg_at_{K}": fmean(map(fmean, graded)),
        "reward": fmean(map(fmean, scored)),
        "ungraded": 1 - sum(map(len, graded)) / len(texts),
        "unverifiable": 1 - sum(map(len, scored)) / len(texts),
    }
    assert expected["unverifiable"] > 0
    suite = PreparedSuite(PROMPTS, K, SOBER, ()).metrics(rollouts)
    for metrics in (mean_scores(rollouts, K), suite):
        assert {name: metrics[name] for name in expected} == pytest.approx(expected)
    assert training_scores(rollouts)["accept_rate"] == fmean(itertools.chain(*graded))
    assert ("returned None" in caplog.text) == (failure == "None")

    path = tmp_path / "part_0.parquet"
    write_rollouts(path, rollouts, TOKENIZER)
    assert ungraded(read_rollouts(path, 0)).equal(ungraded(rollouts))
    figures = suite_metrics(read_responses(tmp_path), None)
    assert figures[f"avg_at_{K}"]["value"] == pytest.approx(expected[f"avg_at_{K}"])
    assert figures["ungraded"] == pytest.approx(expected["ungraded"])


def test_group_that_is_scored_again_after_an_outage_is_graded():
    failing = Failing("outage", by_group=True)
    generator = make_generator(WeightedReward({"accuracy": Part(failing)}))
    pilots = generator.generate(PROMPTS, [K] * len(PROMPTS), "pilot", 0)
    assert ungraded(pilots).any()
    failing.is_down = False
    generator.generate(PROMPTS, [1] * len(PROMPTS), "train", 0, joins=[pilots])
    assert not ungraded(pilots).any() and not pilots.excluded.any()


@pytest.mark.slow
@pytest.mark.parametrize("was_down", [False, True])
def test_rescoring_says_anew_which_responses_are_ungraded(was_down, tmp_path):
    failing = Failing("outage", by_group=False)
    failing.is_down = was_down
    reward = WeightedReward({"accuracy": Part(failing)})
    rollouts = make_generator(reward).generate(PROMPTS, [K] * len(PROMPTS), "val", 0)
    rollouts.truncated[:] = True  # the responses have no end token
    write_rollouts(tmp_path / "part_0.parquet", rollouts, TOKENIZER)
    (tmp_path / CONDITIONS).write_text("{}")
    failing.is_down = not was_down
    rescore(tmp_path, tmp_path / "again", reward, TOKENIZER, {})
    expected = [failing.is_down and text[0] == "3" for text in texts_of(rollouts)]
    assert read_responses(tmp_path / "again").ungraded.flatten().tolist() == expected


def test_alarm_of_a_reward_is_its_time_limit_and_no_outage():
    def ring(*_):
        raise TimeoutError

    def limited(solution_str):
        signal.signal(signal.SIGALRM, ring)
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        while True:
            time.sleep(0.005)

    parts = {"accuracy": Part(accuracy), "limited": Part(limited)}
    assert WeightedReward(parts)(PROMPTS[:1], ["1"], [False]).verdicts.tolist() == [1]


def own_signature(prompts, texts, truncated):
    return [float(len(texts))] * len(texts)


def with_ids(completions, group_ids):
    return [float(len(completions))] * len(completions)


def as_in_trl(completions):
    return [float(len(completions))] * len(completions)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(own_signature, 3), (with_ids, 3), (as_in_trl, 4)])
@pytest.mark.parametrize("has_source", [False, True])
def test_failed_episode_is_in_no_group_unless_a_function_may_need_its_size(
    count, size, has_source, caplog
):
    reward = WeightedReward({"accuracy": Part(count)}, correct_above=0)
    if has_source:
        reward = RewardBySource(WeightedReward({"accuracy": Part(accuracy)}), {"s": reward})
    generator = make_generator(reward)
    request = generator.request(PROMPTS[:1], [4], "train", 0)
    rollouts = generator.gather(request, generator.sample(request))
    rollouts.episodes = [Episode(failed=error) for error in (None, "down", None, None)]
    rollouts.verdicts[1] = 2
    generator.score_groups([rollouts])
    assert rollouts.rewards.equal(torch.tensor([size, 0.0, size, size]))
    assert rollouts.excluded.tolist() == [False, True, False, False]
    assert not caplog.text
