"""Training with top-p on a GPU, where the sampling masks are kept on the CPU."""

import pytest

from rlzoo.logs.loggers import read_rows
from tests.simulated_gpu import run_on_simulated_gpu, short_runs

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


def test_top_p_trains_on_a_gpu(tmp_path):
    settings = ("top_p=0.9", "sampler=gvm", "algo.kl_coef=0.1", "algo.entropy_coef=0.01")
    run_on_simulated_gpu(short_runs.train, tmp_path, *settings)
    row = read_rows(tmp_path / "metrics.csv")[-1]
    assert float(row["logprob_gap/mean"]) < 0.01 and float(row["grad_norm"]) > 0
