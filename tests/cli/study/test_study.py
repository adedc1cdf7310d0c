"""`python -m rlzoo study`: variants over seeds, retries, resumes and tables."""

import contextlib
import csv
import json
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import yaml

import rlzoo
from rlzoo.cli.study import command as study
from rlzoo.cli.study import drift as study_drift
from rlzoo.cli.study.__main__ import main as study_main
from rlzoo.cli.study.command import parse_seeds, read_study
from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.folders import Folder, compare_folders, read_result
from rlzoo.evaluation.report.comparison.formats import format_comparison
from rlzoo.evaluation.report.comparison.plotted_metric import plotted_metric
from rlzoo.evaluation.report.comparison.results import Design
from rlzoo.evaluation.report.comparison.study_files import read_index, read_results, write_results
from rlzoo.evaluation.report.comparison.table import compare_results
from tests.evaluation import evaluations
from tests.evaluation.report.generated import page_data, write_run
from tests.helpers import number_run, warm

GRID = """
title: Both
drift: {drift}
common: [val_every=1, limits.max_responses=32]
grid:
  algo:
    grpo: [algo=grpo]
    raft: [algo=raft, lr=1e-10]
  sampler:
    uniform: []
    none: [sampler=nonsense]
"""


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """Overrides of each run, which is made in this process."""
    found: list[tuple[str, ...]] = []

    def run(line, env, stdout, stderr):
        (_, _, module, *overrides) = line
        found.append(tuple(overrides))
        if module == "rlzoo.cli.evaluate":
            return SimpleNamespace(returncode=evaluations.run(*overrides).code)
        (run_dir,) = (o.partition("=")[2].strip("'") for o in overrides if o.startswith("run_dir="))
        outcome = warm.run(Path(run_dir), *(o for o in overrides if not o.startswith("run_dir=")))
        stdout.write(outcome.output)
        return SimpleNamespace(returncode=outcome.code)

    class InTurn(contextlib.nullcontext):
        """In place of threads: signals are the main one's."""

        def submit(self, work, job):
            work(job)
            return SimpleNamespace(result=lambda: None)

    monkeypatch.setattr(study, "subprocess", SimpleNamespace(run=run))
    monkeypatch.setattr(study, "ThreadPoolExecutor", lambda at_once: InTurn(InTurn()))
    return found


def rows(path: Path) -> list[dict[str, str]]:
    with open(path, newline="") as file:
        return list(csv.DictReader(file))


@pytest.mark.slow
def test_study_tables_have_all_runs_that_succeeded(tmp_path, calls, capsys):
    folder, runs = tmp_path / "study", tmp_path / "runs"
    folder.mkdir()
    (folder / "variants.yaml").write_text(GRID.format(drift="true"))
    arguments = [str(folder), "--runs", str(runs), "--jobs", "1"]
    with pytest.raises(SystemExit, match="2 runs failed"):
        study_main([*arguments, "--seeds", "1"])
    assert len(calls) == 2 + 2 * 2  # those that fail are tried again
    found = rows(folder / "results.csv")
    assert [(r["algo"], r["sampler"], r["seed"]) for r in found] == [
        ("grpo", "uniform", "0"),
        ("raft", "uniform", "0"),
    ]
    assert all(float(row["entropy"]) > 0 and row["avg_at_2_last"] for row in found)
    curve = rows(folder / "curves.csv")
    assert len(curve) == 6 and curve[2]["kl"] and {"tokens", "updates", "seconds"} < set(curve[0])
    said = (folder / "table.md").read_text()
    assert "validation avg@2, %" in said and said in capsys.readouterr().out
    (warning,) = (line for line in said.splitlines() if "far below" in line)
    assert warning.startswith("- Warning (raft, uniform): algo.optimizer.lr=1e-10")
    assert warning[2:] in page_data(runs / "report.html")["compare"]["warnings"]
    # Both algorithms sample the same first step, though their logged entropies differ.
    first, second = plotted_metric(compare_folders([Folder(runs)]), "entropy").curves.values()
    assert first[0].scores[0] == second[0].scores[0] > 0
    # The drift has the same estimate, in the row of the validation before that step.
    assert first[0].scores[1] == pytest.approx(float(curve[1]["entropy"]), rel=1e-4)
    assert (folder / "figure.png").stat().st_size > 5000
    # The report covers both runs that finished.
    assert (runs / "report.html").stat().st_size > 10**6

    del calls[:]  # another seed, another day: the run directories are gone, their rows are not
    options = [
        "--only",
        "grpo*uniform",
        "--seeds",
        "0,1",
        "--keep",
        "--runs",
        str(tmp_path / "new"),
    ]
    study_main([*arguments, *options, "--against", "tokens", "--metric", "pass@2"])
    assert warning in capsys.readouterr().out
    assert len(calls) == 1 and "seed=1" in calls[0]
    assert [row["seed"] for row in rows(folder / "results.csv")] == ["0", "1", "0"]


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("title: x", "must contain variants or grid"),
        ("variants: {a: algo=grpo}", "a must be a list of overrides"),
        ("variants: {a: []}\nseed: 1", "allowed keys are title, label"),
        ("grid: {lr: [1e-4, 1e-3]}", "must map names to lists of overrides"),
        ("variants: {a: []}\neval: {k: 8}", "eval must be a list"),
        ("variants: {a: []}\nagainst: flops", "against"),
        ("variants: {a: []}\nfinal_validations: 0", "final_validations"),
        ("variants: [", "cannot be read: while parsing"),
        ("grid: {algo: {}}", "algo:  must be a list of overrides"),
        (
            "variants: {KL > 0: [], KL = 0: []}",
            "'KL > 0' and 'KL = 0' would have the same",
        ),
    ],
)
def test_a_study_that_makes_no_sense_is_told(text, told, tmp_path):
    (tmp_path / "variants.yaml").write_text(text)
    with pytest.raises(UserError, match=told):
        read_study(tmp_path)


@pytest.mark.slow
def test_every_study_of_the_repository_can_be_read():
    folders = [path.parent for path in Path("experiments").glob("*/variants.yaml")]
    assert len(folders) >= 7
    for folder in folders:
        variants = read_study(folder).variants
        assert len({variant.name for variant in variants}) == len(variants)


@pytest.mark.slow
@pytest.mark.parametrize("file", sorted(Path("experiments").rglob("table.md")), ids=str)
def test_committed_table_follows_from_its_results(file):
    comparison = compare_folders([Folder(file.parent)])
    assert comparison.design == read_study(file.parent).design
    assert format_comparison(comparison, "markdown") == file.read_text()


@pytest.mark.slow
@pytest.mark.heavy
def test_study_evaluates_each_run_once_on_its_file(tmp_path, calls, monkeypatch):
    monkeypatch.chdir(tmp_path)
    questions = [f'{{"question": "What is {i} + 7?", "answer": "{i + 7}"}}\n' for i in range(9)]
    node = {"variants": {"GRPO": [], "Ours": ["algo=rloo"]}, "drift": False}
    node["eval"] = ["heldout.jsonl", "k=4", "max_response_tokens=32"]
    Path("variants.yaml").write_text(yaml.safe_dump(node))
    arguments = [".", "--runs", "runs", "--jobs", "1", "--seeds", "1"]
    with pytest.raises(UserError, match="heldout.jsonl: file not found"):
        study_main(arguments)
    # The commands train and evaluate, do nothing, and evaluate. One initial model serves both runs.
    for count, num_calls in ((9, 5), (9, 5), (5, 8)):
        corrected = "".join(questions[:count]).replace('"7"', f'"{count}"')
        Path("heldout.jsonl").write_text(corrected)
        study_main(arguments)
        assert len(calls) == num_calls
        file = Path("runs/Ours_0", read_index(Path()).evaluation, "figures.json")
        figures = json.loads(file.read_text())["file"]
        assert figures["questions"] == count
        for name in ("avg_at_4", "pass_at_4"):
            expected = pytest.approx(100 * figures[name]["value"])
            assert rlzoo.compare(".")[f"heldout/{name}"][1] == expected != 0


@pytest.mark.slow
@pytest.mark.heavy
def test_study_and_evaluation_count_the_same_overlap(tmp_path, calls, monkeypatch, capsys):
    """The run reaches only a few of its prompts."""
    monkeypatch.chdir(tmp_path)
    for name, numbers in (("train", range(8, 60)), ("val", range(70, 74)), ("test", range(12))):
        lines = [json.dumps({"question": f"What is {i} + 7?", "answer": i + 7}) for i in numbers]
        Path(f"{name}.jsonl").write_text("\n".join(lines))
    toy = [setting for setting in warm.TOY if not setting.startswith("data.")]
    node = {"common": [*toy, "data=train.jsonl", "data.val_path=val.jsonl"], "drift": False}
    node |= {"variants": {"A": []}, "eval": ["test.jsonl", "k=1", "max_response_tokens=4"]}
    Path("variants.yaml").write_text(yaml.safe_dump(node))
    arguments = [".", "--runs", "runs", "--jobs", "1", "--seeds", "1"]
    count = "Warning (A): eval.file: 4 of 12 questions"
    with monkeypatch.context() as patch:
        patch.setattr(warm, "SMALL", ())
        study_main(arguments)
    before, _, after = capsys.readouterr().out.partition("A_0 done")
    assert before.count(count) == after.count(count) == after.count("also training") == 1
    assert rlzoo.compare("runs").notes[0].count("also training") == 1


@pytest.mark.slow
@pytest.mark.sweep("entropi", "mine")
@pytest.mark.parametrize(
    ("metric", "overrides", "message"),
    [
        ("entropi", [], "not a built-in metric. Did you mean entropy"),
        ("pass@3", ["val_responses=6"], "log pass@1, pass@2, pass@4, pass@6"),
        ("val/heldout/avg_at_4", [], "do not validate on heldout"),
        ("val/math500/avg_at_16", ["eval=math500", "eval.math500.k=4"], "log avg@4"),
        ("val/math500/avg_at_16", ["eval=math500", "eval.math500.k=16"], None),
        ("val/source/a/avg_at_16", ["val_responses=6"], "log avg@6"),
        ("val/loss", [], "only algo=sft"),
        ("kl", [], "needs `drift: true`"),
        ("pass@k", [], None),
        ("mine", ["reward=tests.helpers.toy_runs.varied"], None),
    ],
)
def test_impossible_metric_is_refused_before_training(metric, overrides, message, tmp_path):
    node = {"variants": {"A": overrides}, "drift": False}
    (tmp_path / "variants.yaml").write_text(yaml.safe_dump(node))
    arguments = [str(tmp_path), "--runs", str(tmp_path / "runs"), "--metric", metric]
    with (
        mock.patch.object(study, "run_all", side_effect=UserError("It trains.")),
        pytest.raises(UserError, match=message or "It trains."),
    ):
        study_main(arguments)


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "kept"), [([], ["b"]), (["--keep"], ["a", "b"])])
def test_only_keeps_deleted_runs_of_other_variants(flags, kept, tmp_path, monkeypatch):
    # Plots take most of the time.
    monkeypatch.setattr("rlzoo.cli.study.output.save_figure", lambda *_: None)
    monkeypatch.setattr("rlzoo.cli.study.output.html.write", lambda *_, **__: None)
    (tmp_path / "variants.yaml").write_text("variants: {a: [], b: []}\ndrift: false")
    for name in ("old/a_1", "old/b_1", "new/a_0"):
        write_run(tmp_path / name, int(name[-1]), [0.1, 0.2])
    study_main([str(tmp_path), "--seeds", "1-1", "--runs", str(tmp_path / "old")])
    options = ["--seeds", "0-0", "--only", "a", "--runs", str(tmp_path / "new")]
    study_main([str(tmp_path), *options, *flags])
    results = read_results(tmp_path, read_study(tmp_path).axes)
    assert [result.labels[0] for result in results if result.seed == 1] == kept


def test_seeds_are_a_number_a_range_or_a_list():
    assert parse_seeds("3") == [0, 1, 2] and parse_seeds("100-102") == [100, 101, 102]
    assert parse_seeds("0,7") == [0, 7] and parse_seeds("5,") == [5]
    for text in ("a", "5-3", "-1"):
        with pytest.raises(UserError, match=f"got '{text}'"):
            parse_seeds(text)


@pytest.mark.parametrize("names", [("A", "A"), ("1.1", "1.10"), ("0", "off")])
def test_variants_with_equal_names_are_refused(names, tmp_path):
    (tmp_path / "variants.yaml").write_text("variants:\n  {}: []\n  {}: []".format(*names))
    with pytest.raises(UserError, match="line 3"):
        read_study(tmp_path)


def test_every_variant_can_be_chosen_by_its_name(tmp_path):
    (tmp_path / "variants.yaml").write_text("variants: {<<: {A 1: []}, A 1: [], 'A [1]': []}")
    assert [x.name for x in read_study(tmp_path).only(["A [1]"]).variants] == ["A [1]"]


def test_a_pattern_that_no_variant_fits_is_told(tmp_path):
    (tmp_path / "variants.yaml").write_text(GRID.format(drift="false"))
    with pytest.raises(UserError, match="matches no variant. Variants: grpo, uniform; grpo, none"):
        read_study(tmp_path).only(["ppo*"])


@pytest.mark.slow
def test_rewards_without_verdicts_are_compared_by_their_mean(tmp_path):
    run = number_run.train(tmp_path / "run", max_response_tokens=4)
    study_drift.read_drift(run)
    design = Design(["reward"])  # an axis with the name of a column
    results = [read_result(run, (name,)) for name in ("first", "second")]
    text = format_comparison(compare_results(results, design), "markdown")
    last = json.loads((run / "summary.json").read_text())["val_reward_last"]
    assert "validation mean reward" in text and "KL to start" in text and f"{last:.3f}" in text
    write_results(tmp_path, results, design)
    stored = read_results(tmp_path, design.axes)
    assert format_comparison(compare_results(stored, design), "markdown") == text


def test_a_reference_is_a_choice_of_the_last_axis(tmp_path):
    text = GRID.format(drift="false") + "reference: {}\n"
    (tmp_path / "variants.yaml").write_text(text.format("grpo"))
    with pytest.raises(UserError, match="reference must be one of"):
        read_study(tmp_path)
    (tmp_path / "variants.yaml").write_text(text.format("uniform"))
    assert read_study(tmp_path).design.reference == "uniform"
