"""A run that is resumed with other settings: what is read afterwards belongs to the last stage."""

import json

import pytest
import yaml

import rlzoo
from rlzoo.evaluation.report.diagnosis import diagnose
from rlzoo.evaluation.report.runs import read_run
from rlzoo.export import run_config
from rlzoo.logs.loggers import read_metrics
from tests.helpers import warm

pytestmark = pytest.mark.slow
RESUME = ("ckpt_path=last", "resume=weights", "val_every=1", "limits.max_responses=64")
LIMIT = "datamodule.max_response_tokens"


def questions(path, rows):
    path.write_text("".join(json.dumps({"question": q, "answer": a}) + "\n" for q, a in rows))
    return path


def sums(numbers):
    return [(f"What is {a} + 3?", str(a + 3)) for a in numbers]


def best_step(run_dir):
    return int((run_dir / "checkpoints" / "best.ckpt").resolve().stem.removeprefix("weights_"))


def test_latest_settings_are_used_everywhere(tmp_path):
    warm.passed(tmp_path, f"{LIMIT}=4")
    output = warm.passed(tmp_path, *RESUME, f"{LIMIT}=64")
    run = rlzoo.load(tmp_path)
    assert run.generate("What is 12 + 30?").endswith("}")
    assert read_run(tmp_path).config[LIMIT] == 64
    checkpoint = tmp_path / "checkpoints" / "last.ckpt"
    assert run_config(checkpoint)["datamodule"]["max_response_tokens"] == 64
    exported = yaml.safe_load((tmp_path / "policy" / "rlzoo_config.yaml").read_text())
    assert exported["datamodule"]["max_response_tokens"] == 64
    assert (exported["ckpt_path"], exported["resume"]) == (None, "exact"), "it starts a new run"
    assert f"({LIMIT})" in output


def test_best_and_summary_restart_with_other_questions(tmp_path):
    train = questions(tmp_path / "train.jsonl", sums(range(10, 26)))
    easy = questions(tmp_path / "easy.jsonl", sums(range(1, 9)))
    hard = questions(tmp_path / "hard.jsonl", [(f"Name planet {i}.", "977") for i in range(8)])
    run_dir = tmp_path / "run"
    settings = [x for x in warm.SMALL if not x.startswith("data.")] + [f"data={train}"]
    warm.passed(run_dir, *settings, f"data.val_path={easy}", small=False)
    assert rlzoo.load(run_dir).summary["val_avg_at_2_best"] > 0
    best = (run_dir / "checkpoints" / "best.ckpt").read_bytes()
    output = warm.passed(run_dir, *settings, *RESUME, f"data.val_path={hard}", small=False)
    assert best_step(run_dir) == 2, "the resumed weights, validated on the new questions"
    (earlier,) = run_dir.glob("checkpoints/earlier_best_*")
    assert earlier.read_bytes() == best
    summary = rlzoo.load(run_dir).summary
    assert summary["val_avg_at_2_first"] == summary["val_avg_at_2_best"] == 0
    assert "(the validation questions)" in output
    assert "score changed at rollout step 2" in output
    assert "from 0.0% to 0.0%, best 0.0%" in str(diagnose(read_run(run_dir)))


@pytest.mark.heavy
def test_scores_stay_comparable_with_another_lr(tmp_path):
    warm.passed(tmp_path, "val_every=1")
    first = rlzoo.load(tmp_path).summary["val_avg_at_2_first"]
    workers = "reward.parts.accuracy.num_workers=2"
    output = warm.passed(tmp_path, *RESUME, "lr=1e-5", workers)
    assert "no longer comparable" not in output
    assert "val/restarted" not in read_metrics(tmp_path)
    assert rlzoo.load(tmp_path).summary["val_avg_at_2_first"] == first
