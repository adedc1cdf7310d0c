"""docs/trust.md: its commands open a run. tests/test_stored_runs.py checks what they refuse."""

import pytest

from tests.helpers import warm
from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow


def test_untrusted_run_is_asked_evaluated_and_exported(tmp_path):
    warm.passed(tmp_path / "outputs/downloaded", "limits.max_responses=16")
    few = {"eval=arithmetic": "eval=arithmetic eval.arithmetic.data.num_test=4"}
    reader = follow_page("docs/trust.md", tmp_path, replace=few)
    assert "\\boxed" in reader.output_of("rlzoo ask")
    assert "avg@k" in reader.output_of("rlzoo evaluate")
    assert (tmp_path / "exported/config.json").is_file()
