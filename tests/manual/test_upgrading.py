"""The commands of docs/upgrading.md find a key that was passed as a setting."""

from pathlib import Path

import pytest

import rlzoo
from tests.helpers import warm
from tests.helpers.manual import follow_page
from tests.manual.short_runs import TRAINING_ONLY

pytestmark = pytest.mark.slow

KEY = "918273645"  # passed as the seed, since any setting is stored in the same way


def test_key_is_found_in_the_run_and_in_its_report(tmp_path):
    run_dir = tmp_path / "run"
    warm.passed(run_dir, *warm.TOY, *TRAINING_ONLY, f"seed={KEY}", small=False)
    rlzoo.load(run_dir).report()

    reader = follow_page("docs/upgrading.md", run_dir, replace={"YOUR_KEY": KEY, "DIRECTORY": "."})
    listed = {Path(line).name for line in reader.output_of("grep -rlF").splitlines()}
    assert "config.yaml" in listed and "report.html" not in listed
    assert reader.output_of("gunzip") == "1\n"
