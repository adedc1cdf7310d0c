"""experiment=gsm8k_lora: as many steps as the published run, and both accuracies in its metrics."""

import csv
import json

import pytest

from rlzoo.cli.plan import count_work, plan_run
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.memory.forecast import exceeding_phase, usable_bytes
from tests.config.composed import compose
from tests.helpers import warm

pytestmark = pytest.mark.slow

TINY = (  # one rollout step of the tiny policy, which answers in a box
    "model=tiny",
    "model.path=tiny",
    "trainer=cpu",
    "trainer.devices=1",
    "num_threads=1",
    "data/template=plain",
    "datamodule.prompts_per_epoch=8",
    "datamodule.responses_per_step=40",
    "datamodule.max_response_tokens=48",
    "eval.gsm8k.max_response_tokens=48",
    "limits.max_responses=40",
    "reward.parts.accuracy.num_workers=1",
    "logger=csv",
)


def test_gsm8k_recipe_has_published_steps_and_fits_two_gpus():
    cfg = compose("experiment=gsm8k_lora", "plan=a100_40gb")
    work = count_work(cfg, mean=250.0)
    assert (work.steps, work.updates, work.responses) == (116, 116, 116 * 64 * 5)
    memory = plan_run(cfg).memory
    assert exceeding_phase(memory, usable_bytes(memory.inputs)) is None


def test_gsm8k_recipe_logs_strict_and_verified_accuracy(tmp_path):
    questions = ArithmeticPrompts(num_train=8).load("train")
    rows = [{"question": p.question, "answer": f"#### {p.answer}"} for p in questions]
    file = tmp_path / "questions.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    paths = [f"{key}={file}" for key in ("data.path", "data.val_path", "eval.gsm8k.path")]
    warm.passed(tmp_path / "run", "experiment=gsm8k_lora", *TINY, *paths, small=False)
    with open(tmp_path / "run" / "metrics.csv", newline="") as metrics:
        _, row = csv.DictReader(metrics)
    assert float(row["reward/accuracy"]) > 0
    for column in ("reward", "reward/hashes", "accept_rate", "val/gsm8k/avg_at_1"):
        assert float(row[column]) == 0, column
