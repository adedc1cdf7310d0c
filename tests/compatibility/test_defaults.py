"""A released run of the tiny policy resumes with the defaults that it was started with."""

import pytest

from rlzoo import GRPO
from rlzoo.compatibility.defaults import (
    ADDED_SETTINGS,
    PARSER_VERSION,
    keep_released_behavior,
    keep_released_defaults,
    keep_released_sizes,
)
from rlzoo.config.assembly.legacy_defaults import keep_released_arguments
from rlzoo.config.composition import compose_in_program, hydra_config
from rlzoo.config.config_file import repeated_settings
from rlzoo.config.records import Record
from rlzoo.utils.introspection import constructor_arguments

RELEASED = [
    {"sizes": {"max_responses": 9216, "val_every": 8}},
    {"limits": {"max_responses": 9216}, "val_every": 8},
]


@pytest.mark.parametrize("resumed", RELEASED, ids=["with sizes", "format 1"])
@pytest.mark.parametrize(
    ("overrides", "expected"),
    [([], (9216, 8)), (["limits.max_responses=7168", "val_every=auto"], (7168, "auto"))],
)
def test_released_defaults_stay_unless_overridden(resumed, overrides, expected):
    with hydra_config(overrides) as cfg:
        keep_released_sizes(cfg, resumed)
        assert (cfg.limits.max_responses, cfg.callbacks.validation.every) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ADDED_SETTINGS)
def test_run_without_a_setting_resumes_as_it_began(name):
    cfg = compose_in_program(["algo=sft", "data=file", "environment=agent"], "train")
    (group, *_) = (group for group in ("data", "datamodule", "environment") if name in cfg[group])
    released, today = ADDED_SETTINGS[name]
    keep_released_behavior(cfg, {group: {name: today}})
    assert cfg[group][name] == today
    keep_released_behavior(cfg, {group: {name: released}}, given=[f"{group}.{name}"])
    assert cfg[group][name] == today
    for recorded in ({}, {name: released}):  # by its version, and by an earlier resume
        cfg[group][name] = today
        keep_released_behavior(cfg, {group: recorded})
        assert cfg[group][name] == released


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 2])
def test_run_keeps_its_parser(version):
    cfg = compose_in_program(["data=file"], "train")
    assert cfg.data.parser_version == PARSER_VERSION
    keep_released_behavior(cfg, {"data": {"parser_version": version}})
    assert cfg.data.parser_version == version


def test_each_released_length_of_a_run_stays():
    cfg = compose_in_program([], "train")
    keep_released_sizes(cfg, {"sizes": {"max_responses": 10752}})
    assert cfg.limits.max_responses == 10752


@pytest.mark.parametrize(("saved", "repeated"), [({}, 0.99), ({"discount": 0.999}, 0.999)])
def test_repeated_run_of_auto_keeps_its_discount(saved, repeated):
    config = {"trainer": {}, "sampler": {"_target_": "rlzoo.samplers.Auto", "pool": 8, **saved}}
    assert repeated_settings(config)["sampler"]["discount"] == repeated


@pytest.mark.parametrize("name", ADDED_SETTINGS)
def test_given_value_wins_even_if_it_is_todays_default(name):
    released, today = ADDED_SETTINGS[name]
    for given, expected in ((f"data.{name}", today), (f"eval.x.data.{name}", released)):
        cfg = {"data": {name: today}}
        keep_released_behavior(cfg, {"data": {}}, [given])
        assert cfg["data"][name] == expected


def test_given_auto_wins_over_the_stored_value():
    cfg = {
        "algo": {"old_logprobs": "auto", "max_logprob_gap": "auto"},
        "sizes": {"val_every": "auto"},
    }
    resumed = {"algo": {"old_logprobs": "engine", "max_logprob_gap": 1}, "sizes": {"val_every": 8}}
    keep_released_defaults(cfg, resumed, ["algo.old_logprobs", "sizes.val_every"])
    assert cfg["algo"] == {"old_logprobs": "auto", "max_logprob_gap": 1}
    assert cfg["sizes"] == {"val_every": "auto"}


@pytest.mark.parametrize(("arguments", "expected"), [({}, None), ({"tis_cap": "auto"}, "auto")])
def test_auto_that_a_program_passes_wins(arguments, expected):
    algo = GRPO("tiny", **arguments)
    keep_released_arguments(algo, Record({"algo": {"tis_cap": None, "head_dtype": "auto"}}))
    assert constructor_arguments(algo)["tis_cap"] == expected
