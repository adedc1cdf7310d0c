"""The examples of docs/coming_from.md do what the page says."""

import pytest

import rlzoo
from tests.helpers.manual import follow_page
from tests.manual.short_runs import QUIET, SHORT_RESPONSES, TRAINING_ONLY, in_python

pytestmark = pytest.mark.slow

SETTINGS = (*QUIET, SHORT_RESPONSES, *TRAINING_ONLY)


def test_examples_run(tmp_path):
    reader = follow_page(
        "docs/coming_from.md",
        tmp_path,
        replace={"max_responses=256": "max_responses=64", **in_python(SETTINGS)},
        run_settings=SETTINGS,
        refused=["# refused"],
    )
    assert "datamodule.responses_per_step=256" in reader.output_of("--num_processes")
    assert "datamodule.responses_per_step=4096" in reader.output_of("rollout.n=8")
    for name in ("trl", "verl"):  # the tiny policy solves some of the sums
        assert {*rlzoo.load(tmp_path / "outputs" / name).rollouts["reward"]} == {0.0, 1.0}
