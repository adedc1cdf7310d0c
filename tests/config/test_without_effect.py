"""A setting of a reward is ignored only if its class or function says that it has no effect."""

from dataclasses import dataclass

import pytest

from rlzoo.callbacks.score_changes import ScoreBasis, score_changes
from rlzoo.config.changes import changed_settings, describe_changes
from rlzoo.config.fingerprint import BY_REWARD, changed_keys, make_fingerprint
from rlzoo.rewards.judge import Judge

WEIGHTED = "rlzoo.rewards.weighted.WeightedReward"
JUDGE = "rlzoo.rewards.judge.Judge"
VERIFIER = "rlzoo.rewards.math.verifier.MathReward"
CODE = "rlzoo.rewards.code.CodeReward"


def short(completions, max_tokens=100, timeout=1, **_):
    return [float(len(text) < max_tokens) for text in completions]


short.without_effect = ("timeout",)


@dataclass
class StrictJudge(Judge):
    threshold: float = 0.5


class BriefJudge(Judge):
    def __init__(self, max_tokens, **arguments):
        super().__init__(options={"max_tokens": max_tokens}, **arguments)


def settings(target, name, value, reward="reward"):
    """With one argument of a part that decides correctness."""
    for key in reversed(name.split(".")):
        value = {key: value}
    part = {"_target_": target if "." in target else f"{__name__}.{target}", **value}
    node = {"_target_": WEIGHTED, "verdict": "x", "parts": {"x": part}}
    for key in reversed(reward.split(".")):
        node = {key: node}
    return node


@pytest.mark.parametrize("reward", ["reward", "reward_by_source.code"])
@pytest.mark.parametrize(
    ("target", "name", "counts"),
    [
        ("short", "max_tokens", True),
        ("short", "address", True),
        ("short", "options.seconds", True),
        ("short", "seconds_per_program", True),
        ("short", "seconds", False),  # the time limit of any part
        ("short", "timeout", False),
        ("not_installed.reward", "timeout", True),
        (JUDGE, "options.max_tokens", True),
        (JUDGE, "max_tokens", False),
        ("rlzoo.rewards.rubric_judge.RubricJudge", "address", False),
        ("rlzoo.rewards.ranking_judge.RankingJudge", "cache", False),
        ("StrictJudge", "address", False),
        ("StrictJudge", "threshold", True),
        ("BriefJudge", "address", False),
        ("BriefJudge", "max_tokens", True),
        (VERIFIER, "num_workers", False),
        (VERIFIER, "max_answer_chars", True),
        ("rlzoo.rewards.verifier.MathReward", "memory_mb", False),  # a released name
        ("rlzoo.rewards.math.majority_vote.MajorityVote", "processes", False),
        (CODE, "num_workers", False),
    ],
)
def test_study_resume_and_best_score_agree(target, name, counts, reward):
    before, after = (settings(target, name, value, reward) for value in (100, 50))
    expected = [f"{reward}.parts.x.{name}"] if counts else []
    assert changed_keys(*(make_fingerprint(x, "out") for x in (before, after))) == expected
    changes = score_changes(ScoreBasis(None, before), ScoreBasis(None, after), "val/avg_at_1")
    assert [key for keys in changes.values() for key in keys] == expected
    texts = describe_changes(changed_settings(before, after), None, after)
    assert texts["weights"] == [f"{key}: 100 -> 50" for key in expected]


def test_time_limit_of_programs_may_change_on_resume_only():
    before, after = (settings(CODE, "seconds_per_program", value) for value in (5, 9))
    assert changed_keys(*(make_fingerprint(x, "out") for x in (before, after)))
    assert not describe_changes(changed_settings(before, after), None, after)["weights"]


def test_fingerprint_that_ignored_by_name_stays_valid():
    config = settings("short", "max_tokens", 100)
    config |= settings(VERIFIER, "num_workers", 2, "reward_by_source.code")
    now = make_fingerprint(config, "out")
    stored = dict(now)
    del stored[BY_REWARD], stored["reward.parts.x.max_tokens"]
    stored["reward_by_source.code.parts.x.num_workers"] = 2
    assert changed_keys(stored, now) == []
    assert changed_keys(stored, now | {"reward.parts.x.bonus": 1}) == ["reward.parts.x.bonus"]


def test_added_argument_counts_whatever_its_name():
    before = make_fingerprint(settings("short", "timeout", 1), "out")
    after = make_fingerprint(settings("short", "max_tokens", 50), "out")
    assert changed_keys(before, after) == ["reward.parts.x.max_tokens"]
