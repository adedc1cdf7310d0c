"""Benchmarks that take a trained policy ask it in the words that it was trained with, sample as
their overrides say, and measure the weights that it has."""

import shutil

import pytest

from rlzoo.data.templates import PromptTemplate
from rlzoo.models.loading import TINY
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo_bench import gradient_variance, selection
from rlzoo_bench._gradient_pool import load_pool
from tests.helpers import number_run

SUFFIX = " Go."


class Encoded(Exception):
    """Ends a benchmark at its first prompts, with the suffix of their template."""


def stop_with_suffix(template, *arguments):
    raise Encoded(template.user_suffix)


@pytest.fixture(scope="module")
def policy(tmp_path_factory):
    settings = {"data.template.user_suffix": SUFFIX}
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
