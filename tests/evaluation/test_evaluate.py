"""`python -m rlzoo evaluate` as a user calls it: goes on after a kill, judges anew, compares."""

import json
import re
import shutil
from pathlib import Path

import pandas
import pyarrow.parquet
import pytest
import torch

from rlzoo.cli.evaluate import configuration
from rlzoo.evaluation.metrics import group_metrics
from rlzoo.evaluation.responses import SuiteResponses, pass_rates
from rlzoo.evaluation.suites import use_suite_keys
from rlzoo.models.loading import TINY
from rlzoo.rollouts.generate import RolloutGenerator
from tests.evaluation.evaluations import ASKED, passed, run
from tests.helpers import forked, warm


def refused(*arguments: str) -> str:
    outcome = run(*arguments)
    assert outcome.code == 2 and "Traceback" not in outcome.output, outcome.output
    return " ".join(outcome.output.split())


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of an evaluation that was left alone."""
    folder = tmp_path_factory.mktemp("evaluation") / "whole"
    passed(*ASKED, f"run_dir={folder}")
    return folder


def responses(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (folder / "responses").rglob("*.parquet")}


@pytest.mark.slow
def test_an_evaluation_that_was_killed_ends_with_the_same_files(whole, tmp_path, monkeypatch):
    drawn, sample = 0, RolloutGenerator.sample

    def mortal(*arguments):
        nonlocal drawn
        drawn += 1
        if drawn == 3:
            raise KeyboardInterrupt
        return sample(*arguments)

    monkeypatch.setattr(RolloutGenerator, "sample", mortal)
    assert run(*ASKED, f"run_dir={tmp_path}").code == 130
    assert len(responses(tmp_path)) == 2
    passed(*ASKED, f"run_dir={tmp_path}")
    assert drawn == 4
    assert responses(tmp_path) == responses(whole)
    for name in ("figures.json", "figures.txt"):
        assert (tmp_path / name).read_bytes() == (whole / name).read_bytes()


@pytest.mark.slow
def test_the_figures_are_those_of_the_responses(whole):
    figures = json.loads((whole / "figures.json").read_text())["arithmetic"]
    rates = pass_rates(whole / "responses" / "suite=arithmetic")
    assert figures["questions"] == len(rates) == 12 and figures["k"] == 4
    correct = sum(correct for correct, _ in rates.values())
    assert figures["avg_at_4"]["value"] == pytest.approx(correct / 48) and 0 < correct < 48
    assert figures["pass_at_4"]["value"] == sum(correct > 0 for correct, _ in rates.values()) / 12
    assert sum(each["questions"] for each in figures["by"]["level"].values()) == 12


@pytest.mark.slow
def test_two_ranks_find_what_one_does(whole, tmp_path):
    arguments = [*ASKED, "trainer.devices=2", f"run_dir={tmp_path / 'two'}"]
    ranks = forked.Ranks("rlzoo.cli.evaluate", arguments, tmp_path / "said.txt")
    assert ranks.wait(120) == 0, ranks.communicate()[0]
    one, two = (
        json.loads((folder / "figures.json").read_text()) for folder in (whole, tmp_path / "two")
    )
    assert one == two


@pytest.mark.slow
def test_what_was_drawn_is_judged_anew_beside_the_old_verdicts(whole, tmp_path):
    before = responses(whole)
    passed(f"rescore={whole}", f"run_dir={tmp_path / 'same'}")
    figures = [(folder / "figures.json").read_text() for folder in (whole, tmp_path / "same")]
    assert figures[0] == figures[1]
    passed(
        f"rescore={whole}",
        f"run_dir={tmp_path / 'none'}",
        "reward.parts.accuracy.max_answer_chars=1",
    )
    found = json.loads((tmp_path / "none" / "figures.json").read_text())["arithmetic"]
    assert found["unverifiable"] > 0 and responses(whole) == before
    assert "max_answer_chars: 1\n" in (tmp_path / "none" / "config.yaml").read_text()
    assert "k=5, but" in refused(f"rescore={whole}", f"run_dir={tmp_path / 'more'}", "k=5")
    assert not (tmp_path / "more").exists()


@pytest.mark.slow
def test_rescoring_keeps_groups_and_k_of_a_later_command(whole, tmp_path, monkeypatch):
    later = shutil.copytree(whole, tmp_path / "later")
    passed(*ASKED, f"run_dir={later}", "eval.arithmetic.by=[level]", "eval.arithmetic.k=2")
    monkeypatch.chdir(later)
    passed("rescore=.")
    rescored = tmp_path / "later-rescored"
    assert (rescored / "figures.json").read_text() == (later / "figures.json").read_text()


@pytest.mark.slow
def test_two_evaluations_are_compared_question_by_question(whole, tmp_path):
    others = "temperature=0.01", "reward.parts.accuracy.wrong=-1", "template=qwen_boxed"
    passed(*ASKED, *others, f"run_dir={tmp_path / 'cold'}")
    folders = tmp_path / "cold", whole
    output = passed(f"compare=[{folders[0]},{folders[1]}]", f"run_dir={tmp_path}")
    assert "arithmetic pass@4" in output and "{" not in output.replace("boxed{}", "")
    assert re.search(r"differ in temperature: 0.01 in \S*cold; 1 in \S*whole", output)
    named = {*re.findall(r"differ in (\S+):", output)} - {"temperature"}
    assert {x for x in named if not x.startswith("template.")} == {"reward.parts.accuracy.wrong"}
    assert "template.system" in named
    written = json.loads((tmp_path / "comparison.json").read_text())
    (test,) = written["differences"]
    rates = [pass_rates(f / "responses" / "suite=arithmetic") for f in folders]
    apart = [(rates[0][name][0] - rates[1][name][0]) / 4 for name in rates[0]]
    assert test["value"] == pytest.approx(sum(apart) / 12)
    assert test["low"] < test["value"] < test["high"] and 0 < test["p_value"] <= 1
    for folder, scores in zip(folders, written["scores"].values(), strict=True):
        figures = json.loads((folder / "figures.json").read_text())["arithmetic"]
        assert scores["arithmetic"] == pytest.approx(figures["avg_at_4"])


@pytest.mark.slow
@pytest.mark.parametrize("column", ["question", "answer"])
def test_comparison_names_questions_with_other_content(column, whole, tmp_path):
    other = shutil.copytree(whole, tmp_path / "other")
    file = min(other.rglob("part_*.parquet"))
    rows = pandas.read_parquet(file)
    rows.loc[rows["prompt_id"] == rows["prompt_id"][0], column] = "other"
    rows.to_parquet(file, schema=pyarrow.parquet.read_schema(file))
    output = passed(f"compare=[{whole},{other}]", f"run_dir={tmp_path}")
    assert f"reference answer of 1 of their questions, such as {rows['prompt_id'][0]}" in output


@pytest.mark.slow
def test_comparison_prints_latex_with_the_names_of_the_methods(whole, tmp_path):
    other = shutil.copytree(whole, tmp_path / "other")
    methods = f"compare={{First_one:{whole},Second:{other}}}"
    output = passed(methods, "format=latex", f"run_dir={tmp_path}")
    assert output.startswith("\\begin{tabular}{lrrr}") and "First\\_one & " in output
    assert "textbf" not in output  # equal models
    assert output == (tmp_path / "comparison.tex").read_text()
    assert "at least two" in refused(f"compare=[{whole}]")


@pytest.mark.slow
def test_evaluation_refuses_other_weights_in_its_folder(whole, tmp_path, caplog):
    """A run directory, and a folder that other weights have begun."""
    run_dir = tmp_path / "run"
    shutil.copytree(TINY, run_dir / "policy")
    (run_dir / "config.yaml").write_text("data: {template: {system: Be brief.}}\n")
    asked = [text.replace("model=tiny", f"model={run_dir}") for text in ASKED]
    asked.append("template=plain")
    told = passed(*asked, f"run_dir={whole}")  # the same weights and prompts
    assert "policy, the exported policy" in told
    assert "trained with 'Be brief.'" in caplog.text
    for name, change, message in (
        ("config.json", {"rms_norm_eps": 0.5}, "model.path has a different config.json"),
        ("generation_config.json", {"eos_token_id": [0, 9]}, "end_tokens: [0] -> [0,"),
    ):
        file = run_dir / "policy" / name
        file.write_text(json.dumps(json.loads(file.read_text()) | change))
        assert message in refused(*asked, f"run_dir={whole}")
    weights = run_dir / "policy" / "model.safetensors"
    changed = bytearray(weights.read_bytes())
    changed[-1] ^= 1
    weights.write_bytes(changed)
    assert "weights in model.path have changed" in refused(*asked, f"run_dir={whole}")


@pytest.mark.slow
def test_files_are_suites():
    one = configuration(["eval=held-out.jsonl", "eval.file.k=3"]).eval
    assert (one.file.data.test_path, one.file.k) == ("held-out.jsonl", 3)
    several = configuration(["eval=[sets/a-1.jsonl,gsm8k,'b, c.csv']"]).eval
    paths = {name: suite.path for name, suite in several.items()}
    assert paths == {"gsm8k": None, "a_1": "sets/a-1.jsonl", "b_c": "b, c.csv"}
    assert "also called test" in refused("model=tiny", "eval=[a/test.csv,b/test.csv]")


def test_setting_without_effect_on_a_comparison_is_named(capsys):
    configuration(["compare=[a,b]", "k=4", "format=csv"])
    assert capsys.readouterr().err == "k=4 has no effect with compare=.\n"


OWN = ("model=tiny", "eval=file", "k=4", "max_response_tokens=16", "num_threads=1")


@pytest.mark.slow
def test_questions_that_are_no_longer_asked_do_not_count(tmp_path):
    file = tmp_path / "questions.jsonl"
    rows = [f'{{"question": "{i} + 1?", "answer": "{i + 1}"}}\n' for i in range(6)]
    found = []
    for asked in (rows[:4], rows[1:3] + rows[5:]):
        file.write_text("".join(asked))
        passed(*OWN, f"eval.file.path={file}", f"run_dir={tmp_path / 'out'}")
        figures = json.loads((tmp_path / "out" / "figures.json").read_text())["file"]
        found.append(figures["questions"])
    assert found == [4, 3]


@pytest.mark.slow
def test_failed_or_changed_judge_gives_no_figures(tmp_path, monkeypatch):
    (tmp_path / "file.jsonl").write_text(
        "".join(f'{{"question": "{i}?", "answer": "{i}"}}\n' for i in range(4))
    )
    (tmp_path / "judge_of_mine.py").write_text(
        "def near(prompts, texts, truncated, within):\n"
        "    return [float(len(text) < 10 ** within) for text in texts]\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    places = (f"eval.file.path={tmp_path / 'file.jsonl'}", f"run_dir={tmp_path / 'out'}")
    places += ("reward.verdict=mine", "reward.parts.accuracy=null")
    judge = "+reward.parts.mine={{_target_: judge_of_mine.near, within: {}}}".format
    assert "judge_of_mine.near raised" in refused(*OWN, *places, judge("lots"))
    assert not (tmp_path / "out" / "figures.json").exists()
    shutil.rmtree(tmp_path / "out", ignore_errors=True)
    passed(*OWN, *places, judge(9))
    assert "rescore=DIR to rescore the existing" in refused(*OWN, *places, judge(0))
    assert "correct_above: null -> 2" in refused(*OWN, *places, judge(9), "reward.correct_above=2")
    code = tmp_path / "judge_of_mine.py"
    code.write_text(code.read_text().replace("<", ">"))
    assert "judge_of_mine.py has changed" in refused(*OWN, *places, judge(9))


@pytest.mark.quick("arguments0", "arguments2")
@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("model=tiny", "eval=[arithmetic,math5000]"), "options: aime24"),
        (("model=tiny",), "suites: aime24"),
        (("eval=arithmetic",), "model= is required"),
        (("outputs/run", "gsm8k"), "'outputs/run' is not a valid setting. Use KEY=VALUE"),
        (("model=tiny", "--k", "4"), "k=4"),
        (("model=nowhere/at/all", "eval=arithmetic"), "there is no such folder"),
        (("model=tiny", "eval=arithmetic", "k=0"), "must be a whole number, at least 1"),
        (("model=tiny", "eval=math500", "copies={folder}"), "has no copy of math500"),
        (("model=tiny", "eval=math500", "eval.math500.path={file}"), "solution"),
        (("model=tiny", "eval=arithmetic", "eval.arithmetic.by=[kind]"), "family, level"),
        (("model=tiny", "eval=file"), "eval.file.path="),
        (("model=tiny", "eval=file", "eval.file.path={bad}"), "eval.file.data.on_bad_row=skip"),
        (("rescore={folder}",), "has no evaluation"),
        (("compare=[{folder},{file}]",), "no evaluations or runs"),
        (("compare=[{folder},{folder}]",), "at least two different evaluations"),
    ],
)
def test_bad_input_is_refused_by_name(arguments, told, tmp_path):
    file = tmp_path / "questions.jsonl"
    file.write_text("".join(f'{{"problem": "{i} + 1?", "solution": "It is."}}\n' for i in (1, 2)))
    (tmp_path / "bad.jsonl").write_text('{"question": "1 + 1?", "answer": "2"}\n{"question": 1\n')
    places = {"folder": tmp_path / "empty", "file": file, "bad": tmp_path / "bad.jsonl"}
    places["folder"].mkdir()
    given = [text.format(**places) for text in arguments]
    assert told in refused(*given, f"run_dir={tmp_path / 'out'}")


@pytest.mark.slow
def test_suites_are_validated_at_their_own_intervals(tmp_path):
    suite = "eval.arithmetic"
    own = (f"{suite}.data.num_test=6", f"{suite}.k=3", f"{suite}.every=1", "val_every=0")
    own += (f"{suite}.max_response_tokens=2",)
    warm.passed(tmp_path / "with", "eval=arithmetic", *own)
    warm.passed(tmp_path / "without")
    found, plain = (rows(tmp_path / name / "metrics.csv") for name in ("with", "without"))
    assert [bool(row["val/arithmetic/avg_at_3"]) for row in found] == [True, True, True]
    assert [bool(row["val/avg_at_2"]) for row in found] == [True, False, True]
    for ours, theirs in zip(found, plain, strict=True):
        assert float(ours["responses/val"]) > float(theirs["responses/val"])
        for name in ("reward", "val/avg_at_2", "val/length", "responses"):
            assert ours[name] == theirs[name]


def rows(path: Path) -> list[dict[str, str]]:
    import csv

    with path.open() as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(
    "values, expected",
    [
        ([10, 9, 2.5, None], ["2.5", "9", "10", "None"]),
        (["Level 10", "Level 2", "Algebra"], ["Algebra", "Level 2", "Level 10"]),
    ],
)
def test_groups_are_in_the_order_of_their_numbers(values, expected):
    ones = torch.ones(len(values), 1, dtype=torch.int8)
    rows = [{"level": value} for value in values]
    names = [*map(str, values)]
    responses = SuiteResponses(names, names, rows, ones, ones, ones == 0, [])
    assert [*group_metrics(responses, "level")] == expected


def test_file_names_in_messages_are_not_taken_for_keys():
    message = use_suite_keys("x", "data.test_v2.jsonl has no answers. Set data.answer_column.")
    assert message == "data.test_v2.jsonl has no answers. Set eval.x.data.answer_column."
