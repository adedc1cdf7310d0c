"""Computes the metrics of an evaluation for `figures.json`, and formats them as Markdown tables."""

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, permutations
from typing import Any

import torch
from torch import Tensor

from rlzoo.evaluation.responses import SuiteResponses
from rlzoo.evaluation.scores import QuestionLabels, without
from rlzoo.evaluation.statistics import (
    Estimate,
    estimate,
    estimate_reward,
    majority,
    mean_of_suites,
    question_scores,
    std_over_runs,
)
from rlzoo.evaluation.tables import interval, markdown_table, percent
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.spelling import with_units
from rlzoo.rewards.math.votes import AnswerPair, Verify, equal_pairs

# Wrong answers are cut to this many characters before the majority vote compares them.
MAX_ANSWER_CHARS = 200
NUMBER = re.compile(r"(\d+(?:\.\d+)?)")


def suite_metrics(
    responses: SuiteResponses, verify: Verify, by: Sequence[str] = ()
) -> dict[str, Any]:
    """Computes all metrics of a benchmark.

    These are scores with confidence intervals, response lengths in tokens, and fractions such as
    that of truncated responses.

    Each score is an `Estimate` as a dictionary. If the reward does not say which responses are
    correct, the mean `reward` replaces the accuracies.

    Args:
        verify: compares answers for the majority vote; see `majority_scores`.
        by: columns of the data set by which to group the questions. The metric `by` has the number
            of questions and avg@k for each value of these columns.
    """
    num_questions, k = responses.verdicts.shape
    grades = responses.grades
    lengths = responses.lengths.double()
    unverifiable = float(responses.verdicts.eq(Verdict.UNVERIFIABLE).double().mean())
    unscored = {"unverifiable": unverifiable, "ungraded": float(grades.isnan().double().mean())}
    if responses.rewards is not None:
        return {
            "questions": num_questions,
            "k": k,
            "reward": estimate_reward(responses.scores)._asdict(),
            "length": float(lengths.mean()),
            "truncated": float(responses.truncated.double().mean()),
            **unscored,
            "by": {column: group_metrics(responses, column) for column in by},
        }
    scores = question_scores(grades)
    if has_recorded_answers(responses):
        scores[f"majority_at_{k}"] = majority_scores(responses, verify)
    values = {
        "std_of_one_response": std_over_runs(grades),
        "length": float(lengths.mean()),
        "length_right": float(lengths[grades == 1].mean()),
        "length_wrong": float(lengths[grades == 0].mean()),
        "truncated": float(responses.truncated.double().mean()),
        **unscored,
    }
    return {
        "questions": num_questions,
        "k": k,
        **{name: estimate(score, k)._asdict() for name, score in scores.items()},
        # NaN, the only value that differs from itself, becomes None.
        **{name: None if value != value else value for name, value in values.items()},
        "by": {column: group_metrics(responses, column) for column in by},
    }


def labelled_metrics(
    responses: SuiteResponses,
    labels: QuestionLabels,
    verify: Verify,
    by: Sequence[str] = (),
    plain_scores: Mapping[str, float] | None = None,
) -> dict[str, Any]:
    """Computes `suite_metrics` on the questions that have a reference and were not trained on.

    The scores that include the trained questions get the prefix `full_`. If all questions were
    trained on, none is left out.

    Args:
        plain_scores: each question's accuracy by math-verify alone, if it was measured.
    """
    k = responses.verdicts.shape[1]
    additions: dict[str, Any] = {}
    if voted := sorted({*responses.ids} & {*labels.voted}):
        additions["agreement"] = estimate(responses.select(voted).scores, k)._asdict()
    if labels.has_only_votes(responses.ids):
        responses = responses._replace(rewards=responses.grades)
    readable = labels.with_reference(responses.ids)
    if missing := len(responses.ids) - len(readable):
        additions["questions_without_reference"] = missing
    if trained := len({*readable} & {*labels.trained}):
        additions |= {"trained_questions": trained, "full_questions": len(readable)}

    def measure(ids: Sequence[str]) -> dict[str, Any]:
        metrics = suite_metrics(responses.select(ids), verify, by)
        if plain_scores is not None:
            scores = torch.tensor([plain_scores[id_] for id_ in ids], dtype=torch.float64)
            metrics[f"math_verify_avg_at_{k}"] = estimate(scores, k)._asdict()
        return metrics

    if trained:
        names = "reward", f"avg_at_{k}", f"pass_at_{k}", f"math_verify_avg_at_{k}"
        additions |= {f"full_{name}": x for name, x in measure(readable).items() if name in names}
    return measure(without(readable, labels.trained)) | additions


def has_recorded_answers(responses: SuiteResponses) -> bool:
    """Returns whether the reward recorded the extracted answers that a majority vote needs.

    A correct response without an answer shows that the reward of its question records none. That
    happens in a mixture of data sets in which one is scored by a user's function.
    """
    is_recorded = torch.tensor([[x is not None for x in answers] for answers in responses.answers])
    return bool(is_recorded.any() and is_recorded[responses.grades == 1].all())


def group_metrics(responses: SuiteResponses, column: str) -> dict[str, dict[str, Any]]:
    """Groups the questions by a data set column, and returns each group's size and score.

    The score is avg@k, or the mean reward if correctness is not graded.
    """
    groups: dict[str, list[int]] = {}
    for i, row in enumerate(responses.rows):
        groups.setdefault(str(row.get(column)), []).append(i)
    k = responses.verdicts.shape[1]
    scores = responses.scores

    def metric(group: list[int]) -> dict[str, Any]:
        if responses.rewards is not None:
            return {"reward": estimate_reward(scores[group])._asdict()}
        return {f"avg_at_{k}": estimate(scores[group], k)._asdict()}

    values = sorted(groups, key=natural_order)
    return {value: {"questions": len(groups[value])} | metric(groups[value]) for value in values}


def natural_order(text: str) -> list[str | float]:
    """Returns a sort key that puts "Level 2" before "Level 10"."""
    parts = NUMBER.split(text)  # Text and numbers alternate.
    return [float(part) if i % 2 else part for i, part in enumerate(parts)]


def majority_scores(responses: SuiteResponses, verify: Verify) -> Tensor:
    """Scores each question by whether its most frequent answer is correct, [Q] float64.

    If the correct answer ties with n wrong ones, the score is 1 / (n + 1).

    Ungraded responses and those without an answer do not vote. All correct answers count as one
    answer. Two wrong answers count as one if the verifier accepts each for the other, given their
    question. It is only called where it can change the result. A question without any graded
    response gets NaN.
    """
    num_correct: list[int] = []
    wrong: list[Counter[str]] = []
    for answers, grades in zip(responses.answers, responses.grades.tolist(), strict=True):
        ballots = zip(answers, grades, strict=True)
        pairs = [(text, grade == 1) for text, grade in ballots if text and not math.isnan(grade)]
        num_correct.append(sum(ok for _, ok in pairs))
        wrong.append(Counter(with_units(text[:MAX_ANSWER_CHARS]) for text, ok in pairs if not ok))
    undecided = [
        (question, votes)
        for question, count, votes in zip(responses.questions, num_correct, wrong, strict=True)
        if len(votes) > 1 and max(votes.values()) <= count <= votes.total()
    ]
    merge_equal_answers(undecided, verify)
    scores = [majority(c, list(v.values())) for c, v in zip(num_correct, wrong, strict=True)]
    is_ungraded = responses.grades.isnan().all(1)
    return torch.tensor(scores, dtype=torch.float64).masked_fill(is_ungraded, math.nan)


def merge_equal_answers(votes: Sequence[tuple[str, Counter[str]]], verify: Verify) -> None:
    """Merges the votes of answers that the verifier considers equal, in place.

    An answer joins the most frequent one that it equals. Ties are broken by the text, so the order
    of the responses does not matter.

    Args:
        votes: the text of each question, with the number of responses that gave each answer.
    """
    pairs = [
        AnswerPair(question, first, second)
        for question, answers in votes
        for first, second in permutations(answers, 2)
    ]
    equal = equal_pairs(pairs, verify)
    for question, answers in votes:
        ranked = sorted(sorted(answers), key=answers.__getitem__, reverse=True)
        for first, second in combinations(ranked, 2):
            if (question, first, second) in equal and first in answers and second in answers:
                answers[first] += answers.pop(second)


def metrics_tables(suites: Mapping[str, Mapping[str, Any]]) -> str:
    """Formats the metrics of all benchmarks as Markdown tables.

    The tables include the scores grouped by the data set columns in the metric `by`.
    """
    with_rewards = {name: metrics for name, metrics in suites.items() if "reward" in metrics}
    others = {name: metrics for name, metrics in suites.items() if name not in with_rewards}
    tables = [reward_table(with_rewards)] if with_rewards else []
    tables += [accuracy_tables(others)] if others else []
    plain = {name: x for name, m in suites.items() if (x := m.get(f"math_verify_avg_at_{m['k']}"))}
    tables += [math_verify_table(plain)] if plain else []
    notes = [
        f"{name}: the scores exclude {metrics['ungraded']:.1%} of the responses, because a judge, "
        "a reward server or the environment failed on them. Use rescore=DIR to retry the judges "
        "and rewards."
        for name, metrics in suites.items()
        if metrics.get("ungraded")
    ]
    notes += [f"{name}: {x}" for name, metrics in suites.items() for x in label_notes(metrics)]
    return "\n\n".join([*tables, *notes])


def label_notes(metrics: Mapping[str, Any]) -> Iterator[str]:
    """Says which questions a benchmark's scores leave out, and gives the full score."""
    if missing := metrics.get("questions_without_reference"):
        yield f"the scores exclude {missing:,} questions without a usable reference answer."
    if agreement := metrics.get("agreement"):
        yield (
            f"on questions without a reference answer, {agreement['value']:.1%} of the responses"
            " agree with the majority vote. This is not an accuracy."
        )
    if not (trained := metrics.get("trained_questions")):
        return
    if trained == metrics["full_questions"]:
        yield "all questions are in the training data, so the scores don't show generalization."
        return
    accuracy = metrics.get(f"full_avg_at_{metrics['k']}")
    if accuracy:
        full = f"avg@{metrics['k']} is {percent(accuracy['value'])}"
    else:
        full = f"the mean reward is {metrics['full_reward']['value']:.3f}"
    yield (
        f"the scores exclude {trained:,} questions that are in the training data. On all"
        f" {metrics['full_questions']:,} questions, {full}."
    )


def math_verify_table(scores: Mapping[str, Mapping[str, Any]]) -> str:
    """Formats avg@k by math-verify alone, from each benchmark's `Estimate` as a dictionary."""
    named = [*scores.items()]
    if len(scores) > 1:
        named.append(("mean", mean_of_suites([Estimate(**x) for x in scores.values()])._asdict()))
    rows = [[name, percent(score["value"]), interval(score)] for name, score in named]
    return markdown_table([["by math-verify alone", "avg@k", "95% interval"], *rows])


def reward_table(suites: Mapping[str, Mapping[str, Any]]) -> str:
    """Formats the mean reward of each benchmark as a table.

    Each group of questions in the metric `by` also gets a row.
    """
    head = ["suite", "questions", "k", "mean reward", "95% interval"]
    rows = [[*head, "tokens", "truncated", "unverifiable"]]
    for name, metrics in suites.items():
        shares = [percent(metrics[share]) for share in ("truncated", "unverifiable")]
        size = [f"{metrics['length']:.0f}", *shares]
        rows.append([name, str(metrics["questions"]), str(metrics["k"]), *reward(metrics), *size])
        for column, values in metrics["by"].items():
            for value, group in values.items():
                cells = [str(group["questions"]), str(metrics["k"]), *reward(group), "", "", ""]
                rows.append([f"{name}, {column}={value}", *cells])
    return markdown_table(rows)


def reward(metrics: Mapping[str, Any]) -> tuple[str, str]:
    """Formats the mean reward and its 95% interval as two table cells."""
    mean = metrics["reward"]
    return f"{mean['value']:.3f}", f"{mean['low']:.3f} to {mean['high']:.3f}"


def accuracy_tables(suites: Mapping[str, Mapping[str, Any]]) -> str:
    """Formats the accuracies of the benchmarks as Markdown tables, in percent.

    The first table has all benchmarks. Another follows for each data set column by which a
    benchmark's questions are grouped.
    """
    head = ["suite", "questions", "k", "avg@k", "95% interval", "one response", "pass@k", "maj@k"]
    rows = [[*head, "tokens", "truncated", "unverifiable"]]
    groups = []
    for name, metrics in suites.items():
        k = metrics["k"]
        std = metrics["std_of_one_response"]
        avg = metrics[f"avg_at_{k}"]
        others = (metrics.get(f"pass_at_{k}"), metrics.get(f"majority_at_{k}"))
        cells = [name, str(metrics["questions"]), str(k), percent(avg["value"]), interval(avg)]
        cells.append("-" if std is None else f"± {percent(std)}")
        cells += ["-" if score is None else percent(score["value"]) for score in others]
        shares = [percent(metrics[share]) for share in ("truncated", "unverifiable")]
        rows.append([*cells, f"{metrics['length']:.0f}", *shares])
        for column, values in metrics["by"].items():
            groups.append([[f"{name} by {column}", "questions", "avg@k", "95% interval"]])
            for value, group in values.items():
                avg = group[f"avg_at_{k}"]
                cells = [value, str(group["questions"]), percent(avg["value"]), interval(avg)]
                groups[-1].append(cells)
    if len(suites) > 1:
        mean = mean_of_suites([Estimate(**m[f"avg_at_{m['k']}"]) for m in suites.values()])
        rows.append(["mean", "", "", percent(mean.value), interval(mean._asdict()), *[""] * 6])
    return "\n\n".join(map(markdown_table, [rows, *groups]))
