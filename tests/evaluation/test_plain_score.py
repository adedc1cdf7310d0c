"""`math_verify=true` adds the score of math-verify alone, from the same responses."""

import json

import pandas
import pytest
import yaml

from rlzoo.rewards.math.scientific_notation import as_written
from rlzoo.utils.conf_folder import conf_dir
from tests.evaluation.evaluations import passed
from tests.helpers import warm

# The tiny policy solves all four. math-verify alone cannot read the last two reference answers.
ANSWERS = {"2 + 3": "5", "4 + 4": "8", "10 + 2": "1.2e1", "10 + 5": "1.5e1"}


@pytest.fixture
def questions(tmp_path):
    rows = [{"question": f"What is {task}?", "answer": x} for task, x in ANSWERS.items()]
    path = tmp_path / "sums.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


def scores(folder):
    figures = json.loads((folder / "figures.json").read_text())["file"]
    return {name: x["value"] for name, x in figures.items() if "avg_at" in name}


@pytest.mark.slow
def test_stored_responses_get_both_scores(questions, tmp_path):
    folder = tmp_path / "first"
    command = "model=tiny", f"eval={questions}", "temperature=0", "max_response_tokens=32"
    assert "math-verify" not in passed(*command, f"run_dir={folder}")
    output = passed(*command, f"run_dir={folder}", "math_verify=true")
    assert "already been generated" in output and "math-verify alone" in output
    passed(f"rescore={folder}", f"run_dir={tmp_path / 'second'}", "math_verify=true")
    expected = {"avg_at_1": 1.0, "math_verify_avg_at_1": 0.5}
    assert scores(folder) == scores(tmp_path / "second") == expected


@pytest.mark.slow
@pytest.mark.heavy
def test_validation_logs_both_scores(questions, tmp_path):
    suite = [
        f"eval.file.{x}" for x in ("math_verify=true", "temperature=0", "max_response_tokens=32")
    ]
    sizes = "responses_per_step=16", "max_responses=16", "lr=1e-9"
    outcome = warm.run(tmp_path / "run", f"eval={questions}", *suite, *sizes, small=False)
    assert outcome.code == 0, outcome.output
    best = pandas.read_csv(tmp_path / "run" / "metrics.csv").max(numeric_only=True)
    assert (best["val/file/avg_at_1"], best["val/file/math_verify_avg_at_1"]) == (1.0, 0.5)


@pytest.mark.parametrize("paper", ["gvm", "minimalist", "open_rs"])
def test_evaluations_of_papers_ask_for_both_scores(paper):
    suites = yaml.safe_load((conf_dir() / "eval" / f"{paper}.yaml").read_text())
    del suites["defaults"]
    assert {suite["math_verify"] for suite in suites.values()} == {True}


@pytest.mark.parametrize("cell", ["1.5e3", ["1.5e3"], {"a": "1.5e3"}, r"So $\boxed{1.5e3}$ cm."])
def test_scientific_notation_is_found_in_the_row(cell):
    row = {"error": "1e-1", "question": "Is 15e2 much?", "answer": cell}
    assert [as_written(x, row) for x in ("1500", "150", "x")] == ["1.5e3", "150", "x"]
