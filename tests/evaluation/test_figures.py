"""Metrics and intervals equal results by hand and by enumeration of all cases."""

import functools
import itertools
import math
from statistics import NormalDist

import numpy as np
import pytest
import torch

from rlzoo.evaluation.metrics import majority_scores, suite_metrics
from rlzoo.evaluation.report.comparison.means import mean_over_seeds
from rlzoo.evaluation.responses import SuiteResponses
from rlzoo.evaluation.statistics import (
    Difference,
    Estimate,
    difference,
    estimate,
    estimate_reward,
    format_mean,
    holm,
    interval_name,
    majority,
    mean_and_margin,
    mean_difference,
    mean_of_suites,
    question_scores,
    seed_interval,
    std_over_runs,
)
from rlzoo.evaluation.tables import latex_table
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.extraction import boxed_answer


def drawn(num_questions: int, k: int, seed: int = 0) -> torch.Tensor:
    """[Q, k] bool; some questions are hard, some easy."""
    rng = np.random.default_rng(seed)
    rates = rng.beta(0.6, 0.8, num_questions)
    return torch.from_numpy(rng.random((num_questions, k)) < rates[:, None])


def test_question_scores_average_over_all_choices_of_responses():
    correct = drawn(12, 6)
    scores = question_scores(correct)
    assert [*scores] == ["avg_at_6", "pass_at_2", "pass_at_4", "pass_at_6"]
    assert torch.equal(scores["avg_at_6"], correct.double().mean(1))
    for j in (2, 4, 6):
        for num_correct, found in zip(
            correct.tolist(), scores[f"pass_at_{j}"].tolist(), strict=True
        ):
            every = [any(some) for some in itertools.combinations(num_correct, j)]
            assert found == pytest.approx(sum(every) / len(every), abs=1e-12)


def test_standard_error_is_that_of_all_resamples():
    """All 5^5 resamples; the bootstrap divides by Q where the estimate divides by Q - 1."""
    scores = torch.tensor([0.0, 0.25, 0.25, 0.5, 1.0]).double()
    means = [np.mean(again) for again in itertools.product(scores.tolist(), repeat=5)]
    found = estimate(scores, 4)
    assert found.value == pytest.approx(np.mean(means))
    assert found.stderr == pytest.approx(np.std(means) * math.sqrt(5 / 4))


def test_an_interval_is_wilsons_where_responses_are_independent():
    """24 of 60 right: for a share of 0.4, by hand, with Student's 2.001 in place of 1.96."""
    scores = torch.tensor([1.0] * 24 + [0.0] * 36).double()
    n, t = 59, 2.0009954
    middle, half = 0.4 + t**2 / (2 * n), t * math.sqrt(0.24 / n + t**2 / (4 * n**2))
    low, high = ((middle + sign * half) / (1 + t**2 / n) for sign in (-1, 1))
    found = estimate(scores)
    assert (found.low, found.high) == pytest.approx((low, high), abs=1e-6)


@pytest.mark.parametrize("k", [1, 8])
def test_interval_is_that_of_a_bootstrap_for_many_questions(k):
    scores = drawn(400, k).double().mean(1)
    rng = np.random.default_rng(1)
    again = scores.numpy()[rng.integers(0, 400, (20_000, 400))].mean(1)
    low, high = np.quantile(again, (0.025, 0.975))
    found = estimate(scores, k)
    assert (found.low, found.high) == pytest.approx((low, high), abs=0.004)
    assert found.high - found.low > 0.05


def test_interval_of_equal_scores_has_a_width_within_0_and_1():
    none, all_ = estimate(torch.zeros(30).double(), 16), estimate(torch.ones(30).double(), 16)
    assert none.low == 0 and 0.08 < none.high < 0.15
    assert all_.high == 1 and all_.low == pytest.approx(1 - none.high)
    assert estimate(torch.ones(1).double(), 64)[1:3] == (0, 1)


def test_almost_solved_questions_say_as_little_as_solved_ones():
    almost = question_scores(torch.arange(200) < torch.tensor([[60], [100], [150], [40]]))
    solved = estimate(torch.ones(4).double(), 200)
    assert solved.low == pytest.approx(0.283, abs=1e-3)
    assert estimate(almost["pass_at_32"], 200).low == pytest.approx(solved.low, abs=0.02)


def test_the_spread_of_one_response_is_that_between_runs():
    correct = drawn(50, 4)
    runs = [correct[:, i].double().mean().item() for i in range(4)]
    assert std_over_runs(correct) == pytest.approx(np.std(runs, ddof=1))
    assert math.isnan(std_over_runs(correct[:, :1]))


def test_mean_of_suites_weights_them_equally():
    found = mean_of_suites([Estimate(0.2, 0.15, 0.29, 0.03), Estimate(0.6, 0.53, 0.72, 0.04)])
    assert found.value == pytest.approx(0.4) and found.stderr == pytest.approx(0.025)
    assert (found.low, found.high) == pytest.approx((0.4 - 0.049, 0.4 + 0.075), abs=1e-4)


@pytest.mark.parametrize("sizes", [(30, 30), (30,) * 10, (30, 40, 272, 500, 675)])
def test_interval_of_a_mean_of_suites_covers_the_accuracy(sizes):
    rng = np.random.default_rng(0)
    suite = functools.cache(lambda num_correct, size: estimate(np.arange(size) < num_correct))
    for accuracy in (0.01, 0.05, 0.5, 0.98):
        draws = rng.binomial(sizes, accuracy, (1000, len(sizes)))
        means = [mean_of_suites([*map(suite, counts, sizes, strict=True)]) for counts in draws]
        assert np.mean([x.low <= accuracy <= x.high for x in means]) > 0.93
        assert all(x.low > -1e-12 and x.high < 1 + 1e-12 for x in means)


@pytest.mark.parametrize("k", [1, 16])
@pytest.mark.parametrize("accuracy", [0.01, 0.03, 0.97, 0.99])
def test_interval_of_one_suite_covers_accuracies_near_0_and_1(accuracy, k):
    rng = np.random.default_rng(0)
    pass_rates = rng.beta(accuracy, 1 - accuracy, (500, 30))
    estimates = [estimate(scores, k) for scores in rng.binomial(k, pass_rates) / k]
    assert np.mean([x.low <= accuracy <= x.high for x in estimates]) > 0.92


@pytest.mark.parametrize("score", [0.0, 100 / 30, 100.0])
def test_seeds_with_equal_scores_have_no_interval(score):
    mean = mean_over_seeds([score] * 3)
    assert math.isnan(mean.low) and math.isnan(mean.high)


def test_mean_that_rounds_to_1_has_the_interval_of_solved_questions():
    assert estimate([1 - 2**-53] + [1.0] * 15, 64) == pytest.approx(estimate([1.0] * 16, 64))


@pytest.mark.parametrize(("reward", "other"), [(3, 0), (-2, 0), (6, 5)])
def test_interval_of_a_constant_difference_of_rewards_surrounds_it(reward, other):
    found = difference([reward] * 30, [other] * 30)
    assert found.low < reward - other < found.high


def test_constant_difference_of_scores_is_at_most_1_and_rounding_is_none():
    assert difference([1] * 30, [0] * 30).high == 1
    assert difference([0.1 + 0.2] * 30, [0.3] * 30).p_value == 1


def test_two_seeds_stand_for_themselves_and_more_have_an_interval():
    assert format_mean([44.5, 53.9]) == "49.2 (44.5–53.9)" and format_mean([2.0]) == "2.0"
    assert format_mean([1.0, 2.0, 3.0]) == "2.0 ± 2.5"
    assert seed_interval([1.0, 2.0, 3.0]) == pytest.approx((2 - 2.484, 2 + 2.484), abs=1e-3)
    assert interval_name([1, 1]) == "" and interval_name([2]) == "range of two seeds"
    assert interval_name([2, 5]) == "95% interval over seeds, range of two seeds"


def test_paired_test_finds_differences_of_overlapping_intervals():
    correct = drawn(200, 8).double().mean(1)
    better = (correct + 0.04 * (torch.arange(200) % 2)).clamp(max=1)
    found = difference(better, correct)
    assert found.low > 0 and found.p_value < 0.001
    assert estimate(better, 8).low < estimate(correct, 8).high  # side by side they overlap


def test_the_p_value_is_that_of_every_way_to_change_signs():
    ours = torch.tensor([0.9, 0.7, 0.55, 0.6, 0.3, 0.8, 0.65, 0.5, 0.95, 0.2]).double()
    theirs = torch.tensor([0.5, 0.6, 0.6, 0.35, 0.25, 0.45, 0.6, 0.55, 0.6, 0.1]).double()
    apart = (ours - theirs).numpy()
    signs = np.array([*itertools.product((-1, 1), repeat=10)])
    extreme = np.abs((signs * apart).mean(1)) >= abs(apart.mean()) - 1e-12
    assert difference(ours, theirs).p_value == pytest.approx(extreme.mean(), abs=0.01)
    assert difference(theirs, ours).value == pytest.approx(-apart.mean())


def test_equal_models_have_difference_0_with_an_interval():
    same = torch.tensor([1.0, 0.0, 1.0] * 10).double()
    found = difference(same, same)
    assert (found.value, found.p_value) == (0, 1)
    assert found.high == pytest.approx(1 - 0.025 ** (1 / 30)) and found.low == -found.high


def test_mean_difference_of_suites_has_the_interval_of_independent_errors():
    """Two suites with normal errors: half of hypot(0.03, 0.04)."""
    found = mean_difference([Difference(0.1, 0.07, 0.13, 0), Difference(0.0, -0.04, 0.04, 1)])
    assert found[:3] == pytest.approx((0.05, 0.025, 0.075))
    assert found.p_value == pytest.approx(2 * NormalDist().cdf(-2 * 1.959964), rel=1e-4)


def test_holm_scales_by_rank_and_keeps_the_order():
    assert holm([0.04, 0.01, 0.03, 0.6]) == pytest.approx([0.09, 0.04, 0.09, 0.6])


def test_table_is_escaped_for_latex():
    latex = latex_table([["a_b", "50%"], ["**-1**", "≈2 ± 1"], ["[β > 1e-4]", "*"]])
    assert "a\\_b & 50\\% \\\\\n" in latex
    assert "\\textbf{$-$1} & $\\approx$2 $\\pm$ 1" in latex
    assert "{[}$\\beta$ $>$ 1e-4] & {*}" in latex


@pytest.mark.parametrize(
    ("num_correct", "wrong", "expected"),
    [(3, [2], 1), (2, [2], 1 / 2), (1, [1, 1], 1 / 3), (2, [3], 0), (0, [], 0), (1, [], 1)],
)
def test_tied_majority_counts_in_proportion(num_correct, wrong, expected):
    assert majority(num_correct, wrong) == pytest.approx(expected)


def test_equal_wrong_answers_in_other_spellings_vote_together():
    """The verifier is asked where it could matter, and nowhere else."""
    read = [["4", "4", r"\frac12", "0.5", "0.50", "7"], ["1", "2", "3", None, "5", "5"]]
    correct = torch.tensor([[1, 1, 0, 0, 0, 0], [0, 0, 0, 0, 0, 0]])
    blank = torch.zeros(2, 6)
    found = SuiteResponses(["a", "b"], ["", ""], [{}, {}], correct.char(), blank, blank, read)
    asked = []

    def verify(reference_answers, responses, questions):
        half = {r"\frac{1}{2}", r"\frac12", "0.5", "0.50"}
        pairs = [{*map(boxed_answer, x)} for x in zip(reference_answers, responses, strict=True)]
        asked.extend(itertools.chain(*pairs))
        return [Verdict(pair <= half) for pair in pairs]

    assert majority_scores(found, verify).tolist() == [0, 0]  # 3 for a half, 2 for the right answer
    assert asked and not {"1", "2", "3", "5"} & {*asked}


def test_the_margin_of_a_mean_over_seeds_is_students():
    """For 1, 2, 3 by hand: 4.303 / sqrt(3); a single seed has none."""
    mean, margin = mean_and_margin([1.0, 2.0, 3.0])
    assert mean == 2 and margin == pytest.approx(4.302653 / math.sqrt(3), rel=1e-6)
    assert math.isnan(mean_and_margin([5.0])[1])


@pytest.mark.parametrize("answer", ["7", None])
def test_majority_needs_the_answers_of_all_rewards(answer):
    ones = torch.ones(2, 2, dtype=torch.int8)
    responses = SuiteResponses(
        ["a", "b"], ["", ""], [{}, {}], ones, ones, 0 * ones, [["7"] * 2, [answer] * 2]
    )
    assert ("majority_at_2" in suite_metrics(responses, lambda *_, questions: [])) == bool(answer)


@pytest.mark.parametrize("function", [estimate, estimate_reward])
def test_interval_of_equal_values_has_a_width_and_contains_them(function):
    for value, count in itertools.product((0.0, 1.0), range(2, 100)):
        found = function([value] * count)
        assert found.low <= value <= found.high and found.low < found.high


def test_interval_of_equal_differences_agrees_with_sign_test():
    for count in range(1, 10):
        gain = difference([1] * count, [0] * count)
        loss = difference([0] * count, [1] * count)
        assert (gain.low > 0) == (loss.high < 0) == (gain.p_value < 0.05)
