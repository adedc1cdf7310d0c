"""A failure of a reward counts only against the response or the row that causes it."""

import random
import re

import pytest

from rlzoo.errors import UserError
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.held_out_rows import check_held_out_rows, unreadable_references
from rlzoo.rewards.time_limits import CallTimeout
from rlzoo.rewards.weighted import to_weighted
from rlzoo.types import Prompt

SIZE = 4


def in_lists(completions, answer):
    return [float(int(text) == int(x)) for text, x in zip(completions, answer, strict=True)]


def in_equal_groups(completions, answer):
    assert len(completions) % SIZE == 0
    return in_lists(completions, answer)


def with_group_ids(prompts, texts, truncated, group_ids):
    return in_lists(texts, [prompt.answer for prompt in prompts])


def one_by_one(data_source, solution_str, ground_truth, extra_info=None):
    return in_lists([solution_str], [ground_truth])[0]


def score(function, texts):
    table = ScoreTable([Prompt(str(i // SIZE), "?", "7") for i in range(len(texts))])
    table.texts = texts
    return to_weighted(function).score_all(table), table


@pytest.mark.quick("in_lists-0", "one_by_one-0")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("function", [in_lists, in_equal_groups, with_group_ids, one_by_one])
def test_only_the_responses_that_cause_a_failure_lose_their_score(function, seed):
    verdicts = {"7": Verdict.RIGHT, "8": Verdict.WRONG, "seven": Verdict.UNVERIFIABLE}
    texts = random.Random(seed).choices([*verdicts], [3, 2, 1], k=3 * SIZE) + ["seven"] * SIZE
    scores, table = score(function, texts)
    assert scores.verdicts.tolist() == [verdicts[text] for text in texts]
    assert table.failed[""] == texts.count("seven")
    assert not table.excluded.any()


def test_timeout_of_several_responses_counts_none_as_wrong():
    def hangs(completions):
        raise CallTimeout

    assert score(hangs, ["7"] * SIZE)[1].excluded.all()
    assert not score(hangs, ["7"])[1].excluded.any()


def boxed(completions, answer):
    boxes = [re.findall(r"boxed\{(.*?)\}", text) for text in completions]
    return [float(bool(x) and int(x[-1]) == int(a)) for x, a in zip(boxes, answer, strict=True)]


def rows(*answers):
    return [Prompt(f"row {answer}", "?", answer) for answer in answers]


def test_row_that_makes_the_reward_fail_stops_the_run():
    reward = to_weighted(boxed)
    check_held_out_rows(reward, rows("3", "4"), rows("1", "2"), SIZE)
    with pytest.raises(UserError, match="held-out row 'row n/a'"):
        check_held_out_rows(reward, rows("3", "n/a"), rows("1", "2"), SIZE)


@pytest.mark.parametrize("function", [in_lists, one_by_one])
def test_failure_on_the_format_of_a_response_is_not_blamed_on_a_row(function):
    check_held_out_rows(to_weighted(function), rows("3", "4"), rows("1", "2"), SIZE)


def test_none_for_any_response_means_an_unreadable_reference():
    def lenient(completions, answer):
        pairs = zip(completions, answer, strict=True)
        return [float(x in text) if x.isdigit() and "boxed" in text else None for text, x in pairs]

    prompts = rows("1", "n/a", "3")
    assert unreadable_references(to_weighted(lenient), prompts, prompts, SIZE) == {"row n/a"}
