"""docs/asynchronous.md: its examples run, and do what the page says."""

import pandas as pd
import pytest

from tests.environments.calling import assert_same_weights
from tests.helpers import forked
from tests.helpers.manual import follow_page
from tests.manual.short_runs import QUIET

pytestmark = pytest.mark.slow
PAGE = "docs/asynchronous.md"


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    shorter = {
        "max_responses=256": "max_responses=96",
        "max_responses=768": "responses_per_step=32 max_responses=64",
    }
    settings = (*QUIET, "data.num_train=64", "callbacks.validation=null", "callbacks.export=null")
    folder = tmp_path_factory.mktemp("asynchronous")
    with forked.forks_for_spawn():
        follow_page(PAGE, folder, replace=shorter, run_settings=settings)
    return folder / "outputs"


@pytest.mark.parametrize(
    "run, column",
    [("stale", "staleness/mean_age"), ("partial", "reread_tokens"), ("ahead", "lag/updates")],
)
def test_each_setting_trains_on_older_tokens(outputs, run, column):
    assert pd.read_csv(outputs / run / "metrics.csv")[column].max() > 0


def test_the_replay_repeats_the_updates(outputs):
    assert_same_weights(outputs / "stale", outputs / "again")
