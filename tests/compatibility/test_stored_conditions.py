"""Evaluations and curations of released versions are compared in what they have stored."""

import json
import shutil

import pytest
from omegaconf import open_dict

from rlzoo.cli.evaluate import command_overrides, configuration
from rlzoo.cli.study.changes import changed_jobs
from rlzoo.cli.study.variants import Job, read_study
from rlzoo.evaluation.conditions import changed_conditions
from rlzoo.evaluation.runner import generation_conditions, reward_conditions
from rlzoo.models.tokenizer import load_tokenizer
from tests.helpers.released import FIXTURES
from tests.helpers.toy_runs import copy_of_tiny, edit_last_token

# The releases 0.5.0 and 0.7.0 to 0.10.0.
COMMITS = ("77276bc7", "4e2dcc30", "15cd2a8a", "212bbc8d", "765230fd")
VERIFIER = "rlzoo.rewards.math.verifier.MathReward"
OF_0_3 = {
    "weights": "da117b5eeecb3a90",  # the tiny policy
    "engine": "rlzoo.engines.auto.auto_engine",
    "judge": VERIFIER,
    "truncated": "score",
}
OF_0_4 = OF_0_3 | {
    "reward_fingerprint": {
        "rlzoo version": "0.4.0",
        "rewards list their settings": True,
        "reward._target_": "rlzoo.rewards.weighted.WeightedReward",
        "reward.verdict": "accuracy",
        "reward.truncated": "score",
        "reward.parts.accuracy._target_": VERIFIER,
        "reward.parts.accuracy.wrong": 0.0,
    },
    "generation_fingerprint": {
        "rlzoo version": "0.4.0",
        "engine.vllm.kv_cache_dtype": "auto",
        "engine.transformers.policy.dtype": "float32",
        "end_tokens": [0],
        "file config.json of the model": "0c1d0e59",
    },
}


def conditions(model, *overrides):
    cfg = configuration(command_overrides([f"model={model}", "eval=arithmetic", *overrides]))
    with open_dict(cfg):
        cfg.environment = cfg.get("environment")
    return reward_conditions(cfg) | generation_conditions(cfg, load_tokenizer("tiny"))


def changes(stored, model, *overrides):
    now = conditions(model, *overrides)
    return [difference.key for difference in changed_conditions(stored, now)]


@pytest.mark.slow
@pytest.mark.parametrize("stored", [OF_0_3, OF_0_4], ids=["0.3.0", "0.4.0"])
def test_evaluation_without_records_is_never_continued(stored):
    assert "format" in changes(stored, "tiny")


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMMITS)
def test_released_evaluation_is_compared_in_what_it_stored(commit):
    about = json.loads((FIXTURES / f"evaluation_{commit}.json").read_text())
    stored = {name: about[name] for name in ("reward_record", "generation_record", "math-verify")}
    sizes = ("eval.arithmetic.data.num_test=4", "k=1", "max_response_tokens=32")
    # The digest of weights that 0.5.0 stored can't show that the model is the same.
    unknown = {"model.path"} if commit == "77276bc7" else set()
    assert {*changes(stored, "tiny", *sizes)} == unknown
    changed = changes(stored, "tiny", *sizes, "reward.truncated=wrong")
    assert {*changed} == {"reward.truncated", *unknown}


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMMITS)
def test_released_study_is_compared_in_what_it_stored(commit, tmp_path, capsys):
    folder = shutil.copytree(FIXTURES / f"study_{commit}", tmp_path / "study")
    jobs = [
        Job(variant._replace(overrides=(*variant.overrides, "datamodule.on_overlap=warn")), 0)
        for variant in read_study(folder).variants
    ]
    for job in jobs:
        (folder / job.name).mkdir()
        (folder / job.name / "summary.json").touch()
    has_other_defaults = commit in COMMITS[:2]
    assert [*changed_jobs(jobs, folder)] == (jobs if has_other_defaults else [])
    assert has_other_defaults or not capsys.readouterr().out
    changed = jobs[0].variant._replace(overrides=(*jobs[0].variant.overrides, "algo.updates=3"))
    assert "algo.updates" in str([*changed_jobs([Job(changed, 0)], folder).values()])


@pytest.mark.slow
def test_evaluation_notices_an_edited_token_row(tmp_path):
    model = copy_of_tiny(tmp_path / "model")
    stored = conditions(model)
    edit_last_token(model)
    assert changes(stored, model) == ["model.weights"]
