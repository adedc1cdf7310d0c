"""The examples of docs/choosing.md do what the page says."""

import pytest

import rlzoo
from tests.helpers.manual import follow_page
from tests.manual.short_runs import TRAINING_ONLY
from tests.manual.short_steps import SETTINGS, shorter_limits

PAGE = "docs/choosing.md"
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    return follow_page(
        PAGE,
        tmp_path_factory.mktemp("choosing"),
        replace=shorter_limits(PAGE),
        run_settings=(*SETTINGS, *TRAINING_ONLY),
    )


def test_fixed_rate_is_the_peak_of_a_warm_up(reader):
    rates = rlzoo.load(reader.folder / "outputs/fixed_lr").metrics["lr"].dropna()
    assert rates.iloc[0] < rates.iloc[-1] <= 3e-5


def test_sweep_has_a_run_for_each_rate(reader):
    runs = (reader.folder / "outputs/sweep").glob("*/summary.json")
    assert {rlzoo.load(path.parent).config.lr for path in runs} == {1e-5, 1e-4}


def test_automatic_rate_starts_low_and_is_measured(reader):
    steps = rlzoo.load(reader.folder / "outputs/auto_lr").metrics.dropna(subset="reward")
    assert steps["lr"].iloc[0] <= 1e-6 < steps["lr"].iloc[-1]
    trained = steps.dropna(subset="grad_norm")  # a step whose groups have no signal changes nothing
    assert len(trained) > 1 and trained["step_kl"].notna().all()


def test_oversampled_steps_have_one_round(reader):
    steps = rlzoo.load(reader.folder / "outputs/one_round").metrics.dropna(subset="reward")
    assert set(steps["rounds"]) == {1}
    assert steps["plan/filled"].max() > 0


def test_gvm_sets_unequal_budgets_within_its_bounds(reader):
    budgets = reader.scope["budgets"]["budget"]
    assert 4 <= budgets.min() < budgets.max() <= 16
