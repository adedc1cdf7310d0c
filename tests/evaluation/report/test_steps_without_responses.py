"""With partial rollouts, a step in which no group ends has a file without responses."""

import pandas as pd
import pytest

from rlzoo.cli.study.drift import read_drift
from rlzoo.evaluation.report import html
from tests.helpers import number_run

pytestmark = pytest.mark.slow


def test_a_run_with_an_empty_step_has_a_report_and_a_drift(tmp_path):
    run = number_run.train(tmp_path / "run", partial_rollout_tokens=1, max_response_tokens=3)
    assert pd.read_parquet(run / "rollouts" / "step_000000.parquet").empty
    assert "The film of day" in str(html.page_data([html.read_run(run)]))
    assert [*read_drift(run)["along"]] == ["2"]
