"""The default sampler is uniform, and a run that began with `auto` as its default keeps it."""

import json

import pytest

import rlzoo
from rlzoo.config.assembly.resumed import has_changed_default_sampler
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import latest_settings
from tests.helpers import warm
from tests.helpers.other_version import mark_as_other_version

AUTO = {"_target_": "rlzoo.samplers.Auto"}
RUN = [setting for setting in warm.TOY if not setting.startswith("sampler=")]

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("overrides", "name"), [([], "Uniform"), (["algo=grpo"], "Uniform"), (["algo=dapo"], "Dynamic")]
)
def test_default_sampler(overrides, name):
    assert compose_config(overrides, "train").sampler._target_ == f"rlzoo.samplers.{name}"


def test_setting_of_another_sampler_names_that_sampler():
    with pytest.raises(UserError, match="sampler.pool=4: .*sampler=auto"):
        compose_config(["sampler.pool=4"], "train")


@pytest.mark.parametrize(
    ("overrides", "recorded", "is_kept"),
    [
        ([], AUTO, True),
        (["resume=weights"], AUTO, True),
        (["resume=weights", "experiment=gsm8k_lora"], AUTO, False),
        (["sampler=uniform"], AUTO, False),
        (["algo=dapo"], AUTO, False),
        ([], {"_target_": "theirs.Sampler"}, False),
    ],
)
def test_resume_restores_only_the_former_default(overrides, recorded, is_kept):
    cfg = compose_config(overrides, "train")
    assert has_changed_default_sampler(cfg, {"sampler": recorded}) == is_kept


def test_run_of_an_earlier_version_keeps_auto_in_two_resumes(tmp_path):
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    warm.passed(whole, *RUN, "sampler=auto", "limits.max_responses=48", small=False)
    warm.passed(resumed, *RUN, "sampler=auto", "limits.max_responses=16", small=False)
    mark_as_other_version(resumed)
    warm.passed(resumed, *RUN, "ckpt_path=last", "limits.max_responses=32", small=False)
    with warm.process_kept():
        rlzoo.train(*RUN, run_dir=resumed, ckpt_path="last", max_responses=48, report=False)

    assert latest_settings(resumed)["sampler"] == latest_settings(whole)["sampler"]
    assert json.loads((resumed / "summary.json").read_text())["sampler"] == "auto"
    weights = [(folder / "policy/model.safetensors").read_bytes() for folder in (whole, resumed)]
    assert weights[0] == weights[1]
