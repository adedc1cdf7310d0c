"""docs/evaluation.md: its examples run, and do what the page says."""

import json

import pytest

import rlzoo
from tests.helpers import warm
from tests.helpers.doc_pages import rows_of
from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow
PAGE = "docs/evaluation.md"
SHORTER = {
    "eval=arithmetic": "eval=arithmetic eval.arithmetic.data.num_test=16",
    " max_responses=512": "",
}


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    folder = tmp_path_factory.mktemp("evaluation")
    settings = (*(x for x in warm.SMALL if x != "val_every=0"), "report=false")
    return follow_page(PAGE, folder, replace=SHORTER, run_settings=settings)


def figures(reader, name):
    return json.loads((reader.folder / "outputs" / name / "figures.json").read_text())


def test_table_has_the_metrics_of_the_page(reader):
    printed = reader.output_of("model=tiny eval=arithmetic")
    for row in rows_of(PAGE, "Read the scores"):
        assert row.split("|")[1].strip() in printed
    assert "pass_at_2" in figures(reader, "before")["arithmetic"]


def test_smaller_k_has_its_interval(reader):
    score = figures(reader, "before")["arithmetic"]["pass_at_2"]
    assert score["low"] < score["value"] <= score["high"]


def test_rescoring_keeps_the_accuracy_of_the_same_responses(reader):
    first, second = (figures(reader, name)["file"] for name in ("heldout", "heldout-rescored"))
    assert first["avg_at_4"] == second["avg_at_4"]
    assert first["avg_at_4"]["value"] > 0


def test_run_logs_the_suite(reader):
    assert rlzoo.load(reader.folder / "outputs/trained").metrics["val/file/avg_at_4"].count() == 3


def test_comparison_has_the_difference(reader):
    assert "vs Before" in reader.output_of("compare=")
    assert (reader.folder / "outputs/evaluation/comparison/comparison.csv").is_file()


def test_python_returns_the_interval(reader):
    (row,) = reader.scope["scores"].to_dict("records")
    assert row["avg_at_4_low"] <= row["avg_at_4"] < row["avg_at_4_high"]
