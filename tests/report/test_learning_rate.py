from pathlib import Path

import pytest

from rlzoo.report.diagnosis import learning_rate
from rlzoo.report.runs import Run


@pytest.mark.parametrize(
    "lr, kl, advice",
    [(3e-4, 0.027, ["0.0001"]), (3e-4, 0.003, []), (3e-4, 0.0, ["0.003"]), ("auto", 0.027, [])],
)
def test_rate_far_from_the_target_gets_a_value_to_try(lr, kl, advice):
    metrics = {"lr": [3e-4, 3e-4], "step_kl": [None, kl], "step_entropy": [None, 0.1]}
    findings = learning_rate(Run(Path("run"), {"lr": lr}, {}, {}, metrics))
    assert [x.fix for x in findings] == [f"Try lr={value}, or lr=auto." for value in advice]
