"""docs/report.md: its studies run, and its commands write their files."""

import subprocess
from unittest import mock

import pandas as pd
import pytest

from tests.helpers import warm
from tests.helpers.forked_popen import ForkedPopen
from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow
ONE_STEP = ", ".join([*warm.SMALL, "limits.max_responses=16", "report=false"])
SHORTER = {
    "[sampler=uniform, max_responses=1024, val_every=1]": f"[{ONE_STEP}]\ndrift: false",
    "[arithmetic, ": "[arithmetic, eval.arithmetic.data.num_test=8, ",
    "rates --seeds 3": "rates --seeds 3 --only 'high*RLOO'",
    "--seeds 3": "--seeds 1 --jobs 1",
}


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    with mock.patch.object(subprocess, "Popen", ForkedPopen):
        return follow_page("docs/report.md", tmp_path_factory.mktemp("report"), replace=SHORTER)


def test_study_compares_with_the_reference(reader):
    assert "vs GRPO" in reader.output_of("rlzoo study baselines")
    table = reader.scope["table"]
    assert table["variant"].tolist() == ["GRPO", "RLOO"]
    assert (table["arithmetic/avg_at_4"] > 0).all()
    assert (table["arithmetic/avg_at_4_initial"] > 0).all()
    assert (reader.folder / "baselines" / "table.md").read_text().count("| initial model") == 1


def test_grid_has_a_column_for_each_axis(reader):
    table = pd.read_csv(reader.folder / "rates/table.csv").dropna(subset="final")
    assert table[["lr", "algo"]].to_numpy().tolist() == [["high", "RLOO"]]


@pytest.mark.parametrize(
    "name",
    [
        *("baselines/table.tex", "baselines/figure.pdf", "report.tex", "report.pdf"),
        "entropy.png",
        *("outputs/baselines/report.html", "outputs/baselines/GRPO_0/report.html"),
    ],
)
def test_file_is_written(reader, name):
    assert (reader.folder / name).is_file()
