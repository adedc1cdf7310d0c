"""docs/curation.md: its examples run, and do what the page says."""

import subprocess
from unittest import mock

import pandas as pd
import pytest

from tests.helpers.forked_popen import ForkedPopen
from tests.helpers.manual import follow_page
from tests.manual.short_runs import ONE_STEP, SHORT_RESPONSES, TRAINING_ONLY

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    folder = tmp_path_factory.mktemp("curation")
    stand_ins = {"max_responses=256": "max_responses=32"}
    settings = (*ONE_STEP, SHORT_RESPONSES, *TRAINING_ONLY)
    with mock.patch.object(subprocess, "Popen", ForkedPopen):
        return follow_page("docs/curation.md", folder, replace=stand_ins, run_settings=settings)


def remaining(reader, name):
    return pd.read_parquet(reader.folder / "outputs" / name / "rows.parquet")


def test_only_the_good_questions_remain(reader):
    assert [*remaining(reader, "clean")["source_row"]] == [*range(100)]


def test_benchmark_questions_are_removed(reader):
    others = [row["question"] for row in reader.scope["rows"][5:100]]
    assert [*remaining(reader, "decontaminated")["question"]] == others


def test_pass_rates_are_within_the_bounds(reader):
    rates = remaining(reader, "learnable")["pass_rate"]
    assert 0 < len(rates) < 100
    assert rates.between(0.1, 0.9).all()


def test_sample_has_five_rows_of_each_level(reader):
    rows = remaining(reader, "balanced")
    assert rows["level"].value_counts().to_dict() == {"hard": 5, "easy": 5}
    assert (rows["level"] == "hard").equals(rows["pass_rate"] <= 0.5)


def test_own_stage_removes_the_long_questions(reader):
    assert [*remaining(reader, "short")["source_row"]] == [*range(100)]
    assert "2 too long" in (reader.folder / "outputs/short/report.markdown").read_text()
