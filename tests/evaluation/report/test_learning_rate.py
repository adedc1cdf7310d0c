from pathlib import Path

import pytest

from rlzoo.evaluation.report.diagnosis import learning_rate
from rlzoo.evaluation.report.runs import Run


@pytest.mark.parametrize(
    "lr, kl, advice",
    [(3e-4, 0.027, ["0.0001"]), (3e-4, 0.003, []), (3e-4, 0.0, ["0.003"]), ("auto", 0.027, [])],
)
def test_rate_far_from_the_target_gets_a_value_to_try(lr, kl, advice):
    metrics = {"lr": [3e-4, 3e-4], "step_kl": [None, kl], "step_entropy": [None, 0.1]}
    metrics |= {"rollout_step": [3, 4], "length/mean": [25, 25]}
    findings = learning_rate(Run(Path("run"), {"lr": lr}, {}, {}, metrics))
    assert [x.fix for x in findings] == [f"Try lr={value}, or lr=auto." for value in advice]


@pytest.mark.parametrize("final, levels", [(0.7, []), (0.1, ["bad"])])
def test_twice_the_automatic_rate_is_too_high_only_if_the_score_falls(final, levels):
    metrics = {"lr": [None, 1e-4], "step_kl": [None, 0.012], "step_entropy": [None, 0.1]}
    metrics |= {"rollout_step": [0, 4], "length/mean": [None, 25]}
    metrics |= {"val/avg_at_8": [0.3, final], "val/stderr": [0.02, 0.02], "updates": [0, 16]}
    findings = learning_rate(Run(Path("run"), {"lr": 1e-4}, {}, {}, metrics))
    assert [x.level for x in findings] == levels


def test_a_deterministic_policy_is_not_told_to_raise_its_rate():
    metrics = {"lr": [1e-4], "step_kl": [0.0], "step_entropy": [1e-4]}
    metrics |= {"rollout_step": [4], "length/mean": [25]}
    assert not [*learning_rate(Run(Path("run"), {"lr": 1e-4}, {}, {}, metrics))]


@pytest.mark.parametrize("key", ["algo.lr", "algo.optimizer.lr"])
def test_advice_is_about_the_rate_in_effect(key):
    metrics = {"lr": [3e-4], "step_kl": [0.027], "step_entropy": [0.1]}
    metrics |= {"rollout_step": [4], "length/mean": [25]}
    assert not [*learning_rate(Run(Path("run"), {"lr": 1e-3, key: "auto"}, {}, {}, metrics))]
    (finding,) = learning_rate(Run(Path("run"), {"lr": "auto", key: 3e-4}, {}, {}, metrics))
    assert finding.fix == f"Try {key}=0.0001, or {key}=auto."


@pytest.mark.parametrize("warmup", [0, 3])
def test_steps_that_train_only_the_critic_do_not_change_the_advice(warmup):
    step = {"step_kl": 0.027, "step_entropy": 0.1, "rollout_step": 4, "length/mean": 25}
    metrics = {name: [None] * warmup + [value] for name, value in step.items()}
    metrics["lr"] = [1e-5] * warmup + [3e-4]
    (finding,) = learning_rate(Run(Path("run"), {"lr": 3e-4}, {}, {}, metrics))
    assert finding.fix == "Try lr=0.0001, or lr=auto."
