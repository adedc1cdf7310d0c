"""Every way to write a setting gives it the same origin, under its full key."""

import copy
import pickle
from unittest import mock

import pytest
from omegaconf import OmegaConf

from rlzoo.cli.evaluate import command_overrides, configuration
from rlzoo.config.composition import compose_config
from rlzoo.config.origins import Origin, is_set_by_user, origin_of
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.sources import expand_sources
from rlzoo.errors import UserError
from tests.helpers import warm

# The default of this key is 0.0, so its value does not show that it was set.
KEY = "algo.kl_coef"


@pytest.mark.parametrize(
    ("overrides", "keywords"),
    [
        (["kl_coef=0.0"], {}),
        (["+algo.kl_coef=0.0"], {}),
        (["algo={kl_coef:0.0}"], {}),
        ([], {"kl_coef": 0.0}),
        ([], {"algo": {"kl_coef": 0.0}}),
    ],
)
def test_every_spelling_sets_only_its_key(overrides, keywords):
    with configured_by([*overrides, "run_dir=unused"], keywords) as cfg:
        copied = pickle.loads(pickle.dumps(copy.deepcopy(cfg)))
    names = [name for name in copied.algo if is_set_by_user(copied, f"algo.{name}")]
    assert names == ["kl_coef"]


@pytest.mark.slow
def test_choice_of_a_file_sets_none_of_its_keys():
    cfg = compose_config(["algo=dapo", "template=raw", "seed=1"], "train")
    assert is_set_by_user(cfg, "algo") and is_set_by_user(cfg, "data.template")
    assert origin_of(cfg, "algo.clip_high") is Origin.FILE
    assert origin_of(cfg, "data.template.system") is Origin.FILE
    assert origin_of(cfg, "algo.seed") is Origin.CLASS


@pytest.fixture
def saved_run(tmp_path):
    file = tmp_path / "config.yaml"
    OmegaConf.save(compose_config(["run_dir=unused"], "train"), file, resolve=True)
    return file


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--multirun"]])
def test_command_tells_the_saved_run_from_the_user(flags, saved_run, tmp_path):
    arguments = (*flags, f"--config={saved_run}", "kl_coef=0.0")
    with mock.patch("rlzoo.run.train_or_exit") as train:
        outcome = warm.run(tmp_path / "run", *arguments, small=False)
    assert outcome.code == 0, outcome.output
    cfg = train.call_args.args[1]
    assert origin_of(cfg, KEY) is Origin.USER
    for key in ("algo.passes", "lr", "limits.max_responses"):
        assert origin_of(cfg, key) is Origin.SAVED_RUN


@pytest.mark.slow
def test_settings_of_a_mixture_count_for_its_data_sets():
    overrides = ["data=[a.jsonl,b.jsonl]", "min_val_prompts=8", "data.sources.a.skip_totals=true"]
    cfg = compose_config(overrides, "train")
    expand_sources(cfg)
    for source in "ab":
        data = f"data.sources.{source}.data"
        assert is_set_by_user(cfg, f"{data}.min_val_prompts")
        assert is_set_by_user(cfg, f"{data}.skip_totals") == (source == "a")


@pytest.mark.parametrize("name", ["teacher", "algo.teacher"])
def test_keyword_keeps_the_dots_in_the_keys_of_its_value(name):
    teachers = {"math.v2": "tiny", "code": "tiny"}
    with configured_by(["algo=opd", "run_dir=unused"], {name: teachers}) as cfg:
        assert cfg.algo.teacher == teachers


def evaluation(*arguments):
    return configuration(command_overrides(arguments))


def test_evaluation_refuses_a_derived_key_by_its_short_name():
    with pytest.raises(UserError, match="Set model=CHECKPOINT"):
        evaluation("model=tiny", "eval=arithmetic", "init_from=last.ckpt")


@pytest.mark.slow
def test_settings_of_one_suite_win_by_their_short_names():
    template = "data/template@eval.aime24.data.template=raw"
    both = ("model=tiny", "eval=[math500,aime24]", "k=16", "template=number")
    shared = evaluation(*both).eval
    suites = evaluation(*both, "aime24.k=64", template).eval
    assert (suites.math500.k, suites.aime24.k) == (16, 64)
    assert suites.math500.data.template == shared.math500.data.template
    assert suites.aime24.data.template != shared.aime24.data.template


def test_rescore_warns_only_of_settings_without_effect(capsys):
    evaluation("rescore=folder", "rounded_references=true", "top_p=0.5")
    assert capsys.readouterr().err == "top_p=0.5 has no effect with rescore=.\n"
