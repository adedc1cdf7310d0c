"""`replay=` with the same algorithm repeats a run, whatever its sampler did."""

import pandas as pd
import pytest

from tests.helpers import warm
from tests.loop.whole_runs import SHORT_RESPONSES

pytestmark = pytest.mark.slow
RUN = ("report=false", "callbacks.validation=null", "callbacks.export=null")
GVM = ("sampler=gvm", "sampler.pilots=2", "sampler.weighting=unbiased")
CASES = {  # the settings of both runs, and those of the first one
    "weights": (("algo=raft_pp",), GVM),
    "asynchronous": (("algo=raft_pp", "max_staleness=2"), GVM),
    "pods": ((), ("sampler=pods", "sampler.group_size=2")),
    "rounds": ((), ("sampler=reinforce_ada", "sampler.per_round=2")),
    "dynamic": (("algo=rloo",), ("sampler=dynamic",)),
    "oversampled": (("algo=reinforce",), ("sampler=dynamic", "sampler.oversample=true")),
    "truncated": ((), ("reward.truncated=drop", "datamodule.max_response_tokens=20")),
    "solutions": (("algo=opsd",), ()),
}


def grad_norms(run_dir, *settings):
    warm.passed(run_dir, *RUN, *settings)
    return pd.read_csv(run_dir / "metrics.csv")["grad_norm"].dropna().tolist()


@pytest.mark.sweep("weights")
@pytest.mark.parametrize("case", CASES)
def test_replay_repeats_the_updates(case, tmp_path):
    shared, first = CASES[case]
    expected = grad_norms(tmp_path / "run", *shared, *first, "limits.max_responses=64")
    replay = (f"replay={tmp_path / 'run/rollouts'}", "limits.max_responses=null")
    assert any(expected)
    assert grad_norms(tmp_path / "replay", *shared, *replay) == pytest.approx(expected, rel=1e-3)


def test_another_algorithm_gets_only_the_responses(tmp_path):
    one_step = ("limits.max_responses=16", *SHORT_RESPONSES)
    grad_norms(tmp_path / "run", *one_step, "sampler=pods", "sampler.group_size=2")
    file = tmp_path / "run/rollouts/step_000000.parquet"
    pd.read_parquet(file).to_parquet(tmp_path / "columns.parquet")  # which drops the metadata
    expected = grad_norms(tmp_path / "a", "algo=rloo", f"replay={tmp_path / 'columns.parquet'}")
    assert any(expected)
    assert grad_norms(tmp_path / "b", "algo=rloo", f"replay={file}") == expected
