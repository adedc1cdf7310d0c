"""A response without a score enters no mean reward. An accuracy leaves it out only if something
else than the policy has failed."""

import math
import random
from dataclasses import replace
from itertools import combinations
from statistics import fmean
from types import SimpleNamespace

import pyarrow
import pyarrow.parquet as pq
import pytest
import torch

from rlzoo.callbacks.rollout_log import rollout_metrics
from rlzoo.callbacks.source_metrics import training_scores, weighted_scores
from rlzoo.callbacks.validation import Validation, mean_scores
from rlzoo.data.rollout_files import write_rollouts
from rlzoo.errors import UserError
from rlzoo.evaluation.metrics import metrics_tables, suite_metrics
from rlzoo.evaluation.report.comparison.folders import Folder, compare_folders
from rlzoo.evaluation.report.comparison.metrics import make_benchmark
from rlzoo.evaluation.responses import pass_rates, read_responses, set_current_questions
from rlzoo.evaluation.scores import CURRENT, read_scores, suite_folder
from rlzoo.evaluation.statistics import difference
from rlzoo.evaluation.suites import SOBER, PreparedSuite
from rlzoo.rewards.base import Verdict
from rlzoo.types import Episode
from tests.helpers.recorded import recorded_rollouts

UNSCORED = torch.tensor([False, True, False, False, True, True])  # three prompts, two responses
REWARDS = 0.75 * ~UNSCORED


@pytest.mark.parametrize("has_verdicts", [False, True])
def test_training_and_validation(has_verdicts):
    verdicts = torch.where(UNSCORED, Verdict.UNVERIFIABLE, Verdict.RIGHT).char()
    rollouts = replace(
        recorded_rollouts((2, 2, 2)), rewards=REWARDS, verdicts=verdicts, has_verdicts=has_verdicts
    )
    validation = mean_scores(rollouts, 2)
    for metrics in (rollout_metrics(rollouts), training_scores(rollouts), validation):
        assert metrics["reward"] == 0.75
    if has_verdicts:
        assert validation["avg_at_2"] == 0.5
    else:
        assert validation["stderr"] == 0
    assert math.isnan(mean_scores(rollouts.at([4, 5]), 2)["reward"])


def test_evaluation_and_comparison(tmp_path):
    columns = {
        "prompt_id": [*"aabbcc"],
        "question": [*"aabbcc"],
        "row": [f'{{"level": {level}}}' for level in "111122"],
        "verdict": ["unverifiable" if x else None for x in UNSCORED],
        "reward": REWARDS.tolist(),
        "length": [1] * 6,
        "truncated": [False] * 6,
        "answer_read": [None] * 6,
    }
    pq.write_table(pyarrow.table(columns), tmp_path / "part_0.parquet")
    metrics = suite_metrics(read_responses(tmp_path), None, by=["level"])
    assert (metrics["reward"]["value"], metrics["unverifiable"]) == (0.75, 0.5)
    assert metrics["by"]["level"]["1"]["reward"]["value"] == 0.75
    assert "unverifiable" in metrics_tables({"file": metrics})
    scores = read_scores(tmp_path).by_question
    assert make_benchmark(2, scores, "abc").means == {"reward": 0.75, "unscored": 0.5}
    assert difference([*scores["reward"].values()], [0.5, 0.5, 0.0]).value == 0.25


K = 4
TOKENIZER = SimpleNamespace(decode=str)
VERDICTS = {"1": Verdict.RIGHT, "0": Verdict.WRONG}


def with_outcomes(groups):
    """Rollouts with a text for each prompt. Its characters say that a response is correct (1),
    wrong (0), beyond a limit of the verifier (L), or that its environment failed (E)."""
    outcomes = "".join(groups)
    return replace(
        recorded_rollouts((K,) * len(groups)),
        rewards=torch.tensor([float(x == "1") for x in outcomes]),
        verdicts=torch.tensor([VERDICTS.get(x, Verdict.UNVERIFIABLE) for x in outcomes]).char(),
        episodes=[Episode(failed="down" if x == "E" else None) for x in outcomes],
    )


def write_evaluation(run_dir, rollouts):
    folder = suite_folder(run_dir, "file")
    folder.mkdir(parents=True)
    write_rollouts(folder / "part_0.parquet", rollouts, TOKENIZER)
    set_current_questions(folder, rollouts.prompts)
    return folder


@pytest.mark.parametrize("seed", range(4))
def test_accuracies_are_those_of_the_graded_responses(seed, tmp_path):
    rng = random.Random(seed)
    groups = ["EEEE", "E0EE", "1LE0", *("".join(rng.choices("10LE", k=K)) for _ in range(6))]
    rollouts = with_outcomes(groups)
    graded = [own for group in groups if (own := group.replace("E", ""))]
    expected = {f"avg_at_{K}": fmean(own.count("1") / len(own) for own in graded)}
    for j in (2, K):
        subsets = ([*combinations(own, min(j, len(own)))] for own in graded)
        expected[f"pass_at_{j}"] = fmean(fmean("1" in x for x in own) for own in subsets)
    num_graded = len("".join(graded))
    expected["ungraded"] = 1 - num_graded / len(rollouts)
    expected["unverifiable"] = fmean(x not in VERDICTS for x in "".join(groups))

    folder = write_evaluation(tmp_path, rollouts)
    figures = suite_metrics(read_responses(folder), None)
    evaluation = {name: x["value"] if "_at_" in name else x for name, x in figures.items()}
    suite = PreparedSuite(rollouts.prompts, K, SOBER, ()).metrics(rollouts)
    for metrics in (mean_scores(rollouts, K), suite, evaluation):
        assert {name: metrics[name] for name in expected} == pytest.approx(expected)
    assert f"exclude {expected['ungraded']:.1%}" in metrics_tables({"file": figures})
    assert training_scores(rollouts)["accept_rate"] == "".join(graded).count("1") / num_graded
    assert [*pass_rates(folder).values()] == [(x.count("1"), K - x.count("E")) for x in groups]

    (row,) = compare_folders([Folder(tmp_path)]).rows
    means = [mean.value / 100 for mean in row.scores.values()]
    assert means == pytest.approx([expected[f"avg_at_{K}"], expected[f"pass_at_{K}"]])
    assert f"file excludes {expected['ungraded']:.1%}" in " ".join(row.notes)


def test_validation_names_what_it_leaves_out_and_has_no_score_beyond_the_limit(caplog):
    validation = Validation()

    def validate(*groups):
        caplog.clear()
        rollouts = with_outcomes(groups)
        parts = {"accuracy": SimpleNamespace(function=None)}
        reward = SimpleNamespace(max_unverifiable=0.5, parts=parts, verdict="accuracy")
        generator = SimpleNamespace(generate=lambda *_, params: rollouts, reward=reward)
        generator.environment = SimpleNamespace(may_give_reward=True)  # no reference to check
        data = SimpleNamespace(
            val_params=None, val_responses=K, val_prompts=rollouts.prompts, rollout_step=0
        )
        data.source_weights = None
        return validation.validate(SimpleNamespace(generator=generator), data)

    assert validate("1L00", "1100")["val/avg_at_4"] == 3 / 8 and not caplog.text
    assert validate("11EE", "1100")["val/avg_at_4"] == 0.75
    assert "25% of the validation responses have no score (val/ungraded)" in caplog.text
    assert validate("11EE", "1100")["val/ungraded"] == 0.25 and not caplog.text
    row = validate("1EEE", "1EEE")
    assert all(math.isnan(row[f"val/{name}"]) for name in ("avg_at_4", "pass_at_2", "reward"))
    assert "75%" in caplog.text and "cannot select this checkpoint" in caplog.text
    row = validate("1LLL", "1LLL")
    assert row["val/avg_at_4"] == 0.25 and math.isnan(row["val/reward"])
    assert math.isnan(validate("EEEE", "EEEE")["val/stderr"])


def test_interval_and_tasks_are_withheld_with_their_accuracy():
    scores = dict.fromkeys(["val/avg_at_4", "val/low", "val/high", "val/task/a", "val/reward"], 1.0)
    scores |= {"val/subject/algebra/avg_at_4": 1.0, "val/subject/poems/reward": 1.0}
    row = scores | {"val/ungraded": 0.9, "val/unverifiable": 0.9, "val/length": 3.0}
    row |= {"val/aime/ungraded": 0.0, "val/aime/avg_at_4": 1.0, "val/aime/year/1/avg_at_4": 1.0}
    assert Validation().check_unscored(row, "val/", 0.5).keys() == scores.keys()


def test_source_without_scores_is_left_out_of_a_weighted_mean():
    groups = {"a": ["1100", "1000"], "b": ["EEEE", "EEEE"]}
    by_source = {name: mean_scores(with_outcomes(own), K) for name, own in groups.items()}
    means = weighted_scores(by_source, {"a": 3, "b": 1})
    alone = weighted_scores({"b": by_source["b"]}, {"b": 1})
    assert means["ungraded"] == 0.25
    for name in ("avg_at_4", "pass_at_2", "reward", "stderr"):
        assert means[name] == by_source["a"][name]
        assert math.isnan(alone[name])


def test_a_source_without_verdicts_enters_no_accuracy_of_a_benchmark():
    rollouts = recorded_rollouts((2, 2))
    pairs = zip(rollouts.prompts, ("math", "style"), strict=True)
    prompts = [replace(prompt, source=name, row={"kind": name}) for prompt, name in pairs]
    rollouts = replace(
        rollouts,
        prompts=prompts,
        verdicts=torch.tensor([Verdict.RIGHT] * 2 + [Verdict.WRONG] * 2).char(),
        sources_without_verdicts=frozenset({"style"}),
    )
    metrics = PreparedSuite(prompts, 2, SOBER, ("kind",)).metrics(rollouts)
    assert metrics["avg_at_2"] == mean_scores(rollouts, 2)["avg_at_2"] == 1
    assert "kind/style/avg_at_2" not in metrics
    assert "avg_at_2" not in PreparedSuite(prompts[1:], 2, SOBER, ()).metrics(rollouts.at([2, 3]))


def test_suite_without_responses_has_no_scores(tmp_path):
    (tmp_path / CURRENT).write_text('["a"]')
    with pytest.raises(UserError, match="no responses"):
        read_scores(tmp_path)
