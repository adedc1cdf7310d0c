"""Choosing a group on the command line replaces all that `--config FILE` said about it."""

import pytest
import yaml
from omegaconf import OmegaConf

from rlzoo.config.composition import compose_config, quoted_homes
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError

WRITTEN = {
    "algo": "examples.extremes.Extremes",
    "keep": 3,
    "kl_coef": 0.1,
    "algo.optimizer": {"weight_decay": 0.5},
    "sampler": "gvm",
    "sampler.pilots": 2,
    "model": "owner/first",
    "model.dtype": "bfloat16",
    "data": "questions.jsonl",
    "question_column": "problem",
    "template": "hashes",
    "user_prefix": "Hello. ",
    "reward": ["math", "rlzoo.rewards.parts.boxed"],
    "engine.vllm.sleep_level": 1,
    "environment": "calculator",
    "environment.max_turns": 2,
    "strategy": "ddp",
    "strategy.timeout": 5.0,
    "trainer.gradient_clip_val": 0.5,
    "logger.csv.filename": "other.csv",
    "eval": ["arithmetic"],
    "eval.arithmetic.k": 2,
    "callbacks.checkpoint.keep_best": 3,
    "datamodule.top_k": 3,
    "seed": 7,
}
CHOICES = [
    "algo=grpo",
    "algo=rlzoo.algos.RLOO",
    "sampler=uniform",
    "model=tiny",
    "model=owner/second",
    "data=other.jsonl",
    "reward=code",
    "reward=[math,rlzoo.rewards.parts.think_tags]",
    "engine=vllm",
    "environment=python",
    "strategy=fsdp",
    "trainer=gpu",
    "logger=csv",
    "eval=letter_counting",
    "callbacks=rollouts",
    "datamodule=rollouts",
]


def composed(*arguments):
    return compose_config([*expand_config_file(arguments), "run_dir=unused"], "train")


def own_values(cfg, group):
    """The settings of a group, with references as text; a template is a group of its own."""
    values = OmegaConf.to_container(cfg[group])
    return {name: value for name, value in values.items() if name != "template"}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    (folder / "written").write_text(yaml.safe_dump(WRITTEN))
    cfg = composed(f"--config={folder}/written")
    (folder / "saved").write_text(OmegaConf.to_yaml(cfg, resolve=True))
    return folder


@pytest.mark.slow
@pytest.mark.sweep("algo=grpo-written", "algo=grpo-saved")
@pytest.mark.parametrize("kind", ["written", "saved"])
@pytest.mark.parametrize("choice", CHOICES)
def test_a_choice_replaces_its_group_and_no_other(files, choice, kind):
    group = choice.partition("=")[0]
    cfg = composed(f"--config={files / kind}", choice)
    assert own_values(cfg, group) == own_values(composed(choice), group)
    assert cfg.seed == 7
    assert cfg.sampler.pilots == 2 if group == "algo" else cfg.algo.kl_coef == 0.1
    check_settings(cfg)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["written", "saved"])
def test_other_groups_follow_the_chosen_ones(files, kind):
    choices = ["model=owner/second", "trainer=gpu8", "eval=letter_counting", "template=code"]
    cfg = composed(f"--config={files / kind}", *choices)
    paths = {cfg.algo.policy.path, cfg.engine.vllm.path, cfg.engine.transformers.policy.path}
    assert paths == {"owner/second"}
    assert (cfg.engine.accelerator, cfg.engine.vllm.processes) == ("gpu", 8)
    assert [*cfg.callbacks.validation.suites] == ["letter_counting"]
    assert cfg.data.template == composed("template=code").data.template
    assert cfg.data.question_column == "problem"


@pytest.mark.slow
def test_a_later_file_replaces_a_group_too(files, tmp_path):
    (tmp_path / "baseline").write_text("algo: grpo")
    cfg = composed(f"--config={files}/written", f"--config={tmp_path}/baseline")
    assert own_values(cfg, "algo") == own_values(composed(), "algo")


@pytest.mark.slow
def test_supervised_training_gets_its_own_data_module_and_callbacks(files):
    cfg = composed(f"--config={files}/saved", "algo=sft")
    for group in ("algo", "datamodule", "callbacks"):
        assert own_values(cfg, group) == own_values(composed("algo=sft"), group)


@pytest.mark.slow
def test_a_saved_setting_that_its_run_ignored_is_not_repeated(files, tmp_path):
    saved = yaml.safe_load((files / "saved").read_text())
    saved["datamodule"]["prefetch"] = True
    (tmp_path / "saved").write_text(yaml.safe_dump(saved))
    assert "prefetch" not in composed(f"--config={tmp_path}/saved").datamodule


def checked(arguments):
    cfg = composed(*arguments.split())
    check_settings(cfg)
    return OmegaConf.to_container(cfg, resolve=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "change", "groups"),
    [
        (
            "reward=dapo eval=a.jsonl engine=transformers_process environment=calculator",
            "max_response_tokens=77 eval.file.path=b.jsonl val_responses=3 num_threads=2 agent=a.b",
            "reward eval callbacks engine environment",
        ),
        ("algo=sft max_updates=10", "max_updates=99", "algo"),
        (
            "data=[a.jsonl,b.jsonl]",
            "data.weights=[1,3] template=hashes data.sources.b.template=code",
            "data",
        ),
    ],
)
def test_a_change_does_to_a_saved_run_what_it_does_to_its_command(tmp_path, first, change, groups):
    (tmp_path / "saved").write_text(OmegaConf.to_yaml(checked(first)))
    repeated = checked(f"--config={tmp_path}/saved {change}")
    direct = checked(f"{first} {change}")
    for group in groups.split():
        assert repeated[group] == direct[group]


@pytest.mark.slow
@pytest.mark.parametrize("first", [*CHOICES, "data=[a.jsonl,b.jsonl]", "eval=a.jsonl"])
def test_a_later_choice_leaves_nothing_of_an_earlier_one(first):
    group = first.partition("=")[0]
    later = [f"{group}=other", "--package", group]
    assert expand_config_file([first, *later]) == quoted_homes([first, *later]) == later


def accuracy(completions):
    return [0.0 for _ in completions]


@pytest.mark.slow
def test_a_listed_reward_may_have_the_verifier_s_name():
    cfg = composed(f"reward=[{__name__}.accuracy,boxed]", "reward.parts.accuracy.weight=2")
    assert cfg.reward.parts.accuracy == {"_target_": f"{__name__}.accuracy", "weight": 2}


@pytest.mark.parametrize("value", ["[]", "[math,0.5]", "[math,,boxed]"])
def test_a_list_of_rewards_holds_names(value):
    with pytest.raises(UserError, match="must list names"):
        expand_config_file([f"reward={value}"])
