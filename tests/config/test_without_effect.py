"""A setting of a reward is ignored only if its class or function says that it has no effect."""

from dataclasses import dataclass

import pytest

from rlzoo.callbacks.score_changes import ScoreBasis, score_changes
from rlzoo.records.comparison import compare, with_action
from rlzoo.records.effects import REFUSE, Caller
from rlzoo.records.record import make_record
from rlzoo.rewards.judges.judge import Judge

WEIGHTED = "rlzoo.rewards.weighted.WeightedReward"
JUDGE = "rlzoo.rewards.judges.judge.Judge"
VERIFIER = "rlzoo.rewards.math.verifier.MathReward"
CODE = "rlzoo.rewards.code.CodeReward"


def short(completions, max_tokens=100, timeout=1, **_):
    return [float(len(text) < max_tokens) for text in completions]


short.without_effect = ("timeout",)
short.free_on_resume = "patience"


@dataclass
class StrictJudge(Judge):
    threshold: float = 0.5


class BriefJudge(Judge):
    def __init__(self, max_tokens, **arguments):
        super().__init__(options={"max_tokens": max_tokens}, **arguments)


def record(target, name, value, reward="reward"):
    """The record with one argument of a part that decides correctness."""
    for key in reversed(name.split(".")):
        value = {key: value}
    part = {"_target_": target if "." in target else f"{__name__}.{target}", **value}
    node = {"_target_": WEIGHTED, "verdict": "x", "parts": {"x": part}}
    for key in reversed(reward.split(".")):
        node = {key: node}
    return make_record(node, Caller.STORED_RESULT)


def refused(before, after, caller):
    return [x.key for x in with_action(compare(before, after), caller, REFUSE)]


@pytest.mark.slow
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
        ("rlzoo.rewards.judges.rubric_judge.RubricJudge", "address", False),
        ("rlzoo.rewards.judges.ranking_judge.RankingJudge", "cache", False),
        ("StrictJudge", "address", False),
        ("StrictJudge", "threshold", True),
        ("BriefJudge", "address", False),
        ("BriefJudge", "max_tokens", True),
        (VERIFIER, "num_workers", False),
        (VERIFIER, "max_answer_chars", True),
        (VERIFIER, "memory_mb", False),
        ("rlzoo.rewards.math.majority_vote.MajorityVote", "processes", False),
        (CODE, "num_workers", False),
    ],
)
def test_study_resume_and_best_score_agree(target, name, counts, reward):
    before, after = (record(target, name, value, reward) for value in (100, 50))
    expected = [f"{reward}.parts.x.{name}"] if counts else []
    for caller in (Caller.EXACT, Caller.EVALUATION, Caller.STORED_RESULT):
        assert refused(before, after, caller) == expected
    changes = score_changes(ScoreBasis(None, before), ScoreBasis(None, after), "val/avg_at_1")
    assert [key for keys in changes.values() for key in keys] == expected


@pytest.mark.parametrize("target, name", [(CODE, "seconds_per_program"), ("short", "patience")])
def test_argument_may_change_on_resume_only(target, name):
    before, after = (record(target, name, value) for value in (5, 9))
    assert refused(before, after, Caller.STORED_RESULT) == [f"reward.parts.x.{name}"]
    assert refused(before, after, Caller.EXACT) == []


@pytest.mark.parametrize("name", ["max_tokens", "bonus"])
def test_added_argument_counts_whatever_its_name(name):
    before, after = record("short", "timeout", 1), record("short", name, 50)
    for caller in (Caller.EXACT, Caller.STORED_RESULT):
        assert refused(before, after, caller) == [f"reward.parts.x.{name}"]
