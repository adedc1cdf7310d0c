"""A run warns if its choice of a class drops settings of a recipe."""

import re

import pytest

from rlzoo.algos import GRPO, RAFTPlusPlus
from rlzoo.config.choices import algorithm_choice, sampler_choice
from rlzoo.config.python_overrides import configured_by
from rlzoo.launch.inputs import check_start
from rlzoo.samplers import GVM, Uniform

pytestmark = pytest.mark.slow
RECIPE = "experiment=gvm/grpo_gvm_qwen25_math_15b"
PAPER = {"n_min", "n_max", "unsolved", "power", "shrink", "weighting", "pilots", "reuse", "cost"}


class Rule(GVM):
    pass


class Algorithm(GRPO):
    pass


class Rejection(RAFTPlusPlus):
    pass


@pytest.fixture
def dropped(caplog):
    def dropped_keys(overrides, settings):
        caplog.clear()
        with configured_by([*overrides, "plan=true"], settings) as cfg:
            check_start(cfg)
        warnings = [x for x in caplog.messages if "drops these settings" in x]
        return {*re.findall(r" (?:algo|sampler)\.([a-z][\w.]*)=", "".join(warnings))}

    return dropped_keys


@pytest.mark.parametrize(
    "overrides, expected",
    [
        ([RECIPE, f"sampler={__name__}.Rule"], PAPER),
        ([RECIPE, f"sampler={__name__}.Rule", "pilots=4"], PAPER - {"pilots"}),
        ([RECIPE, f"sampler._target_={__name__}.Rule"], set()),
        ([RECIPE, f"algo={__name__}.Algorithm"], set()),
        ([RECIPE, "sampler=uniform"], set()),
        ([f"sampler={__name__}.Rule"], set()),
    ],
)
def test_class_on_the_command_line(dropped, overrides, expected, caplog):
    assert dropped(overrides, {}) == expected
    assert (f"set sampler._target_={__name__}.Rule" in caplog.text) == bool(expected)


@pytest.mark.parametrize(
    "sampler, expected", [(Rule, PAPER), (Rule(pilots=4), PAPER - {"pilots"}), (Uniform(), PAPER)]
)
def test_class_or_object_in_a_program(dropped, sampler, expected):
    settings = sampler_choice(sampler) | {"experiment": RECIPE.partition("=")[2]}
    assert dropped([], settings) == expected


def test_class_of_an_algorithm_drops_the_file_of_a_variant(dropped, tmp_path):
    file = tmp_path / "experiment" / "mine.yaml"
    file.parent.mkdir()
    file.write_text("# @package _global_\ndefaults: [{override /algo: raft_pp_clip_higher}]")
    recipe = ["experiment=mine", f"hydra.searchpath=[file://{tmp_path}]"]
    assert dropped(recipe, algorithm_choice(Rejection)) == {"clip_high"}
    assert not dropped([*recipe, f"algo._target_={__name__}.Rejection"], {})


def test_recipe_that_is_incomplete_alone_starts(dropped, tmp_path):
    file = tmp_path / "experiment" / "mine.yaml"
    file.parent.mkdir()
    file.write_text("# @package _global_\ndefaults: [{override /algo: '???'}]")
    recipe = ["experiment=mine", f"hydra.searchpath=[file://{tmp_path}]"]
    assert not dropped([*recipe, f"algo={__name__}.Algorithm"], {})
