"""The numbers of a comparison, and that all commands and formats have the same."""

import itertools
import math
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from scipy.stats import ttest_rel

import rlzoo
from rlzoo.cli.study.__main__ import main as study_main
from rlzoo.cli.study.evaluation import plan_evaluation
from rlzoo.errors import UserError
from rlzoo.evaluation.report import __main__ as report
from rlzoo.evaluation.report.command import parse_folder
from rlzoo.evaluation.report.comparison.folders import path_names, read_result
from rlzoo.evaluation.report.comparison.formats import all_pairs, data_frame, format_comparison
from rlzoo.evaluation.report.comparison.metrics import make_benchmark
from rlzoo.evaluation.report.comparison.results import Benchmark, Design
from rlzoo.evaluation.report.comparison.study_files import read_results, write_results
from rlzoo.evaluation.report.comparison.table import compare_results
from rlzoo.logs.warning_files import LoggedWarning, write_warnings
from rlzoo_bench.runs.comparison import measure
from tests.evaluation import evaluations
from tests.evaluation.report.generated import make_results, page_data, write_evaluation, write_run

GRPO = [38.5, 52.4], [38.5, 53.4], [38.5, 54.4]
SPO = [38.5, 53.1], [38.5, 53.9], [38.5, 57.0]
COLLAPSED = [38.5, 12.0], [38.5, 20.0], [38.5, 30.0]


def compare(*variants, **choices):
    """The rows, and the table as Markdown."""
    results = [*itertools.chain(*variants)]
    axes = ["lr", "algo"][-len(results[0].labels) :]
    comparison = compare_results(results, Design(axes, **choices))
    return [*data_frame(comparison).itertuples()], format_comparison(comparison, "markdown")


def test_variant_is_compared_with_the_reference_of_its_cell():
    variants = {"high/SPO": COLLAPSED, "high/GRPO": COLLAPSED[::-1], "low/SPO": SPO}
    variants |= {"low/GRPO": GRPO, "other/SPO": SPO}
    results = [make_results(name, *curves) for name, curves in variants.items()]
    (collapsed, _, spo, _, alone), _ = compare(*results, reference="GRPO")
    test = ttest_rel([53.1, 53.9, 57.0], [52.4, 53.4, 54.4])
    interval = spo.final_difference_low, spo.final_difference_high
    assert interval == pytest.approx(tuple(test.confidence_interval()))
    assert (spo.final_p, spo.final_p_holm) == pytest.approx((test.pvalue, 2 * test.pvalue))
    assert math.isnan(collapsed.cost_to_target) and "did not improve" in collapsed.notes
    assert math.isnan(alone.final_difference) and "GRPO, has no result" in alone.notes


@pytest.mark.parametrize("count", [1, 3])
def test_untrained_model_is_neither_final_nor_best(count):
    results = map(
        make_results,
        ("GRPO", "SPO", "collapsed"),
        *zip(GRPO, SPO, COLLAPSED, strict=True),
        strict=False,
    )
    (_, spo, collapsed), text = compare(*results, final_validations=count)
    assert spo.target == pytest.approx(53.4) and spo.reached == 2 and "≈92.2" in text
    assert math.isnan(spo.cost_ratio) and "val_every" in spo.notes
    assert collapsed.best == collapsed.final == pytest.approx(62 / 3)


def test_cost_is_that_of_the_mean_curve_and_misses_have_none():
    reference = make_results("a", *[[20, 40, 60, 60, 60]] * 2)
    faster = make_results("b", [20, 65, 70, 70, 70], [20, 55, 58, 58, 58])
    early_end = make_results("c", [20, 40, 50])
    lucky = make_results("d", [20, 70, 20, 60, 60])
    (a, b, c, d), text = compare(reference, faster, early_end, lucky)
    assert (a.cost_to_target, b.cost_to_target, d.cost_to_target) == (200, 100, 300)
    assert (b.reached, b.cost_ratio) == (1, 2)
    assert c.reached == 0 and np.isnan([c.cost_to_target, c.cost_ratio]).all()
    assert text.count("not reached") == 1


def test_seeds_that_validate_at_other_steps_meet_at_equal_cost():
    results = make_results("a", [20, 60, 70], [20, 55, 60, 65, 70])
    results[0].curve["responses"] = [0, 200, 400]
    (_, row), _ = compare(make_results("reference", [20, 60]), results)
    assert (row.cost, row.cost_to_target) == (400, 200)


def test_runs_of_different_cost_are_also_compared_at_equal_cost():
    short = make_results("a", [20, 50], step_cost=150)
    (_, long), _ = compare(short, make_results("b", [20, 30, 90]))
    assert (long.final_difference, long.equal_cost_difference) == pytest.approx((40, 10))


def test_small_p_among_many_tests_is_not_bold():
    reference = make_results("a", *GRPO)
    better = make_results("b", [38, 54.4], [38, 56.0], [38, 57.6])
    assert "**+2.6 ± 1.5** (p = 0.017)" in compare(reference, better)[1]
    _, text = compare(reference, better, *(make_results(name, *SPO) for name in "cde"))
    assert "p = 0.017" in text and "**" not in text and "has 4 tests" in text


def test_each_warning_is_shown_once_with_its_variants(tmp_path):
    for (variant, numbers), seed in itertools.product({"a": [3, 1], "b": [7]}.items(), range(2)):
        run = write_run(tmp_path / f"{variant}_{seed}", seed, [0.1, 0.5])
        messages = [f"See {run}/log.txt.", *(f"{x} rows dropped." for x in numbers[seed:][:1])]
        kinds = ["path", "rows"]
        write_warnings(run, map(LoggedWarning, messages, ["rlzoo"] * 2, kinds, strict=False))
    results = [read_result(run, (run.name[0],)) for run in sorted(tmp_path.iterdir())]
    (_, row), text = compare(results)
    assert [line for line in text.splitlines() if "Warning" in line] == [
        f"- Warning (a; b): See {tmp_path}/RUN/log.txt.",
        "- Warning (a; b in 1 of 2 runs): 3 rows dropped. (Details are from a with seed 0.)",
    ]
    assert "7 rows dropped" in row.notes
    write_results(tmp_path, results, Design(["algo"]))
    assert compare(read_results(tmp_path, ["algo"]))[1] == text


def test_rewards_are_compared_if_a_run_has_no_accuracy():
    first, second = (make_results(name, [10, 20]) for name in "ab")
    first[0].curve["reward"] = [-4.0, -3.0]
    second[0].curve["reward"] = second[0].curve.pop("avg_at_4")
    (_, row), text = compare(first, second)
    assert row.final_difference == pytest.approx(3.2) and "+3.200" in text


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("seed", range(20))
def test_every_missing_number_has_a_reason(seed, tmp_path):
    """With missing seeds and references, runs without validations, and equal scores."""
    rng = np.random.default_rng(seed)
    results = []
    for name in ("1e-4/None", "1e-4/b", "010/None", "010/b"):
        curves = [rng.choice([0, 50, 100], rng.integers(5)).tolist() for _ in range(4)]
        results += [x for x in make_results(name, *curves) if rng.random() < 0.7]
    rows, text = compare(results, reference="None")
    assert not re.search(r"\b(nan|inf)\b", text)
    reasons = {
        "final_p": "No (significance|diff)|than one seed",
        "cost_ratio": "No (cost ratio|target|diff)|ratio needs validations",
    }
    for row, (column, reason) in itertools.product(rows, reasons.items()):
        is_missed = column == "cost_ratio" and row.reached >= 0 and math.isnan(row.cost_to_target)
        if row.algo == "b" and math.isnan(getattr(row, column) + row.final) and not is_missed:
            assert re.search(f"{reason}|No comparison|training in (.) of \\2", row.notes)
    write_results(tmp_path, results, Design(["lr", "algo"]))
    assert compare(read_results(tmp_path, ["lr", "algo"]), reference="None")[1] == text


@pytest.mark.slow
@pytest.mark.heavy
def test_intervals_cover_the_truth_in_1000_repetitions():
    for name, share in measure(seeds=3, repetitions=1000).items():
        assert 0.93 <= share <= 0.97 if name.endswith("covered") else share <= 0.06, name


@pytest.mark.slow
def test_evaluations_are_compared_over_seeds_or_questions(tmp_path):
    a, b, c, base = (
        write_evaluation(tmp_path / str(i), x=counts, y=[4, 4])
        for i, counts in enumerate(([4, 0], [1, 1], [4, 2], [0, 1, 4]))
    )
    row = rlzoo.compare({"Ours": [a, b, c], "Base": base}, reference="Base").iloc[0]
    assert (row.seeds, row["x/avg_at_4"], row["average/avg_at_4"]) == (3, 50, 75)
    assert row["x/pass_at_4"] == pytest.approx(250 / 3)
    assert (row["x/avg_at_4_difference"], row["x/avg_at_4_pairs"]) == (37.5, 3)
    assert "the 2 questions" in row.notes
    greedy = write_evaluation(tmp_path / "greedy", k=1, x=[1, 1])
    row = rlzoo.compare(a, greedy).iloc[1]
    assert (row.variant, row["x/avg_at_k_difference"], row["x/avg_at_k_pairs"]) == ("greedy", 50, 2)
    assert "different values of k" in row.notes and "No score for y" in row.notes


def test_folder_stands_for_its_runs_with_their_evaluations(tmp_path):
    run = write_run(tmp_path / "x" / "a", 7, [0.1, 0.5])
    write_run(tmp_path / "b", 8, [0.1, 0.2], has_ended=False)
    other = write_evaluation(run / "evaluation" / "other", y=[4, 0])
    write_evaluation(run / "evaluation" / "default", x=[1, 1])
    row = rlzoo.compare({"Ours": [tmp_path, other, rlzoo.load(run)]}).iloc[0]
    assert (row.seeds, row.final, row["x/avg_at_4"], row["y/avg_at_4"]) == (1, 50, 25, 50)
    assert "Unfinished runs" in row.notes


def test_runs_with_equal_seeds_are_not_averaged(tmp_path):
    runs = [write_run(tmp_path / name, 0, [0.1, 0.5]) for name in ("old", "new")]
    assert [*rlzoo.compare(runs).variant] == ["old", "new"]
    with pytest.raises(UserError, match="two results with seed 0"):
        rlzoo.compare({"Ours": runs})
    with pytest.raises(UserError, match="'GRPO' is not one of the variants"):
        rlzoo.compare(runs, reference="GRPO")


def test_names_come_from_paths_or_the_command_line(tmp_path):
    paths = [Path(f"outputs/{name}/evaluation/default") for name in ("grpo", "ours")]
    assert path_names(paths) == ["grpo", "ours"]
    run = write_run(tmp_path / "lr=1", 0, [0.1])
    assert parse_folder(str(run)) == (run, None)
    assert parse_folder(f"β=0.1={run}") == (run, "β=0.1")


def test_edited_files_of_a_study_are_named(tmp_path, caplog):
    write_results(tmp_path, make_results("GRPO", *GRPO), Design(["algo"]))
    file = tmp_path / "curves.csv"
    file.write_text(file.read_text().replace("GRPO", "grpo", 1))
    read_results(tmp_path, ["algo"])
    assert "grpo with seed 0 is omitted" in caplog.text
    file.write_text(file.read_text().replace("0.385", "n/a", 1))
    with pytest.raises(UserError, match="curves.csv, line 2: .*'n/a'"):
        read_results(tmp_path, ["algo"])


def numbers(text):
    return re.findall(r"\d[\d,]*\.?\d*", text)


@pytest.mark.slow
def test_all_commands_and_formats_have_the_same_table(tmp_path, monkeypatch):
    """Of a study whose last command named one seed of one variant."""
    monkeypatch.chdir(tmp_path)
    grid = {"lr": {"low": [], "high": []}, "algo": {"SPO": [], "GRPO": []}}
    node = {"grid": grid, "reference": "GRPO", "eval": "gsm8k", "drift": False}
    Path("study").mkdir()
    Path("study/variants.yaml").write_text(yaml.safe_dump(node, sort_keys=False))
    evaluation = plan_evaluation(["gsm8k"])
    rng = np.random.default_rng(0)
    for lr, algo, seed in itertools.product(*grid.values(), range(3)):
        run = write_run(Path(f"outputs/study/{lr}_{algo}_{seed}"), seed, sorted(rng.random(4)))
        evaluation.forget_other_request(run)
        write_evaluation(run / evaluation.folder, gsm8k=rng.integers(5, size=7))
    study_main(["study", "--seeds", "2-2", "--only", "low, SPO", "--against", "tokens"])
    runs = sorted(map(str, Path("outputs/study").glob("*/")))
    for folders in (["study"], ["outputs/study"], runs):
        frame = rlzoo.compare(*folders)
        pd.testing.assert_frame_equal(frame, pd.read_csv("study/table.csv"))
        evaluations.passed(f"compare=[{','.join(folders)}]", "run_dir=out")
        for kind, suffix in (("markdown", "md"), ("latex", "tex"), ("csv", "csv")):
            report.main([*folders, "--format", kind, "--out", "table"])
            text = Path("table").read_text()
            assert text == Path(f"out/comparison.{suffix}").read_text()
            assert text in Path(f"study/table.{suffix}").read_text()
    assert [*frame.algo] == ["SPO", "GRPO"] * 2 and {*frame.seeds} == {3}
    assert {*frame.reference} == {"GRPO"} and {*frame.cost} == {3 * 1234567}
    held_out = rlzoo.compare(Path("outputs/study").glob("*/evaluation/*")).drop(columns="notes")
    columns = [name for name in held_out if not name.endswith("holm")]
    pd.testing.assert_frame_equal(held_out[columns], frame[columns])
    report.main(["outputs/study"])
    page = page_data(Path("outputs/study/report.html"))
    assert len(page["runs"]) == 12 and page["compare"] == page_data(Path("report.html"))["compare"]
    cells = " ".join(x for part in page["compare"]["parts"][:2] for y in part["rows"] for x in y)
    for suffix in ("md", "tex"):
        text = Path(f"out/comparison.{suffix}").read_text()
        assert numbers(text)[: len(numbers(cells))] == numbers(cells)
    assert f"{frame['gsm8k/avg_at_4_difference'][0]:+.1f} ±" in cells


def test_stored_suite_without_any_score_leaves_the_others(tmp_path):
    results = make_results("a", *GRPO)
    for result, score in zip(results, (0.25, 0.5, math.nan), strict=True):
        result.benchmarks["x"] = Benchmark(1, {"reward": score, "avg": score}, {})
    write_results(tmp_path, results, Design(["algo"]))
    assert compare(read_results(tmp_path, ["algo"]))[1] == compare(results)[1]


def benchmark_of(**scores):
    return make_benchmark(1, {"avg": scores, "reward": scores}, scores)


def test_initial_model_is_scored_on_the_common_questions():
    (result,) = make_results("a", [20, 40])
    result.benchmarks = {"sums": benchmark_of(x=1.0, y=1.0)}
    result.initial = {"sums": benchmark_of(x=1.0, y=1.0, z=0.0)}
    (row,) = compare_results([result], Design(["algo"])).rows
    assert [mean.value for mean in row.initial.values()] == [100]


def test_benchmark_named_validation_does_not_hide_the_validation_score():
    (result,) = make_results("a", [20, 40])
    result.benchmarks = {"validation": benchmark_of(x=1.0, y=1.0)}
    scores = all_pairs(compare_results([result], Design(["algo"])))["scores"]["a"]
    values = {name: score["value"] for name, score in scores.items()}
    assert values == {"final validation": 0.4, "validation": 1.0}
