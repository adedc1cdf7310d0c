"""Benchmarks that take a trained policy ask it in the words that it was trained with, sample as
their overrides say, and measure the weights that it has."""

import json
import shutil

import pytest

from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.models.loading import TINY
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.samplers import Auto
from rlzoo_bench.samplers import gradient_variance, selection
from rlzoo_bench.samplers._gradient_pool import load_pool
from tests.helpers import number_run
from tests.helpers.recorded import judged, recorded_rollouts

SUFFIX = " Go."


class Encoded(Exception):
    """Ends a benchmark at its first prompts, with the suffix of their template."""


def stop_with_suffix(template, *arguments):
    raise Encoded(template.user_suffix)


@pytest.fixture(scope="module")
def policy(tmp_path_factory):
    settings = {"data.template.user_suffix": SUFFIX, "max_responses": 16, "val_every": 0}
    return number_run.train(tmp_path_factory.mktemp("trained") / "run", **settings) / "policy"


@pytest.mark.slow
@pytest.mark.parametrize("bench", [gradient_variance, selection])
def test_prompts_have_the_template_of_the_policy(bench, policy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(PromptTemplate, "encode", stop_with_suffix)
    with pytest.raises(Encoded, match=SUFFIX):
        bench.main([str(policy)])


class Generating(Exception):
    """Ends a benchmark at its first responses, with their sampling parameters."""


def stop_with_params(*arguments, params):
    raise Generating(params)


@pytest.mark.slow
@pytest.mark.parametrize("bench", [gradient_variance, selection])
def test_responses_are_sampled_as_the_overrides_say(bench, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(RolloutGenerator, "generate", stop_with_params)
    settings = ["temperature=0.5", "max_response_tokens=7", "top_p=0.9", "top_k=3", "stop=[x]"]
    with pytest.raises(Generating) as stopped:
        bench.main(["tiny", "--overrides", *(f"datamodule.{text}" for text in settings)])
    *numbers, stop = stopped.value.args[0]
    assert numbers == [0.5, 7, 0.9, 3]
    assert stop is not None


@pytest.mark.slow
def test_other_weights_at_the_same_path_get_a_new_pool(policy, tmp_path):
    folder = shutil.copytree(TINY, tmp_path / "policy")

    def sketches():
        overrides = ["datamodule.max_response_tokens=4"]
        _, pool = load_pool(tmp_path / "pools", str(folder), 2, 2, overrides)
        return pool.sketches

    first = sketches()
    shutil.copy(policy / "model.safetensors", folder)
    assert not sketches().equal(first)


@pytest.mark.slow
def test_selection_takes_the_limits_of_the_model(tmp_path, monkeypatch):
    folder = shutil.copytree(TINY, tmp_path / "policy")
    config = json.loads((folder / "config.json").read_text())
    del config["rlzoo_defaults"]
    (folder / "config.json").write_text(json.dumps(config))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(RolloutGenerator, "generate", stop_with_params)
    with pytest.raises(Generating) as stopped:
        selection.main([str(folder), "--prompts", "2"])
    assert 96 < stopped.value.args[0].max_response_tokens < config["max_position_embeddings"]


@pytest.mark.slow
def test_selection_fits_and_predicts_with_equal_features(tmp_path, monkeypatch):
    fitted = []

    def record_features(auto, observation):
        fitted.append((auto, observation.prompts, auto.difficulty.features(observation.prompts)))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Auto, "observe", record_features)
    small = ["datamodule.max_response_tokens=4", "reward.parts.accuracy.num_workers=1"]
    selection.kinds("tiny", small, prompts=2, responses=2)
    ((auto, prompts, features),) = fitted
    assert (auto.difficulty.features(prompts) == features).all()


def test_selection_reads_a_reward_that_is_only_a_number():
    rollouts = judged(recorded_rollouts((2, 2)), [0.25, 0.75, 0.0, 0.5])
    rollouts.has_verdicts = False
    assert selection.Kind.of(rollouts).value == 0.125


def test_selection_without_a_mixed_group_is_explained():
    unmixed = selection.Kind(value=0.0, spread=0.0, length=8.0)
    with pytest.raises(UserError, match="Raise --prompts or --responses"):
        selection.predicted(unmixed, unmixed)
