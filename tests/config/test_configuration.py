"""Overrides that do not fit the configuration are met with the name that was meant."""

import re
from pathlib import Path

import pytest

import rlzoo.utils.conf_folder
from rlzoo.cli.usage import choices
from rlzoo.config.composition import hydra_config, near_matches, quoted_homes
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.names import all_keys
from rlzoo.config.python_overrides import configured_by
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir

FILES = {
    "train.yaml": "defaults: [{algo: grpo}, {sampler: gvm}, {experiment: null}, _self_]\nseed: 0\n",
    "algo/grpo.yaml": "clip_low: 0.2\noptimizer: {lr: 1.0e-6}\npolicy: ${model}\n",
    "algo/raft.yaml": "optimizer: {lr: 1.0e-6}\n",
    "sampler/gvm.yaml": "pilots: 8\n",
    "sampler/broken.yaml": "pilots: [8\nbeta: {",
    "experiment/fast.yaml": "# @package _global_\nseed: 7\n",
}


def check_overrides(overrides: list[str], config_dir: Path | None) -> None:
    with hydra_config(overrides, config_dir=config_dir):
        pass


@pytest.fixture
def conf(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        file = tmp_path / "conf" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    return tmp_path / "conf"


@pytest.mark.parametrize(
    "overrides",
    [
        [],
        ["algo=raft", "algo.optimizer.lr=0.1", "seed=3"],
        ["experiment=fast", "+algo.new=1", "~algo.clip_low"],
        ["hydra.run.dir=elsewhere"],
    ],
)
def test_overrides_that_fit_pass(conf: Path, overrides: list[str]) -> None:
    check_overrides(overrides, config_dir=conf)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "wanted"),
    [
        (["algo=grpoo"], ["algo=grpoo", "'algo'", "Did you mean algo=grpo?", "grpo, raft"]),
        (["algo=GRPO"], ["Did you mean algo=grpo?"]),
        (["experiment=fsat", "seed=1"], ["experiment=fsat", "Did you mean experiment=fast?"]),
        (["seed=1", "smapler=gvm"], ["'smapler'", "Did you mean sampler=gvm?"]),
        (["algo.clip_lo=0.1"], ["'algo.clip_lo'", "Did you mean algo.clip_low=0.1?"]),
        (["lr=0.1"], ["'lr'", "Did you mean algo.optimizer.lr=0.1?"]),
        (["~algo.clip_loww"], ["'algo.clip_loww'", "Did you mean algo.clip_low?"]),
        (["algo=raft", "algo.clip_low=0.1"], ["there is no key", "'algo.clip_low'"]),
        (["sed=1", "algo.clip_lo=0.1"], ["Did you mean seed=1?", "algo.clip_low=0.1?"]),
        (["seed = [1"], ["'seed = [1'", "Use key=value"]),
        (["algo=grpo,raft"], ["'algo=grpo,raft'", "lists several values", "--multirun"]),
        (["algo=3"], ["algo=3", "must be a string"]),
        (["+seed=1"], ["+seed=1", "'++seed=1'"]),
        (["sampler=broken"], ["not valid YAML", "broken.yaml"]),
        (["algo=null"], ["algo=null", "the name of one of its files", "~algo"]),
        (["+name=a#b"], ["'+name=a#b'", "Use key=value"]),
        (["+run_dir="], ["run_dir must be a non-empty string, got ''"]),
        (["+run_dir=5"], ["run_dir must be a non-empty string, got 5"]),
    ],
)
def test_an_override_that_does_not_fit_is_named_with_its_fix(
    conf: Path, overrides: list[str], wanted: list[str]
) -> None:
    with pytest.raises(UserError) as raised:
        check_overrides(overrides, config_dir=conf)
    message = str(raised.value)
    assert [part for part in wanted if part not in message] == [], message


@pytest.mark.slow
@pytest.mark.parametrize("others", [[], ["sed=1"]])  # the second does not compose either
def test_only_the_chosen_options_keys_are_offered(conf: Path, others: list[str]) -> None:
    with pytest.raises(UserError) as raised:
        check_overrides(["algo=raft", "algo.clip_lo=0.1", *others], config_dir=conf)
    assert "Did you mean algo" not in str(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"data": "file", "num_train": 3},
        {"data": "arithmetic", "val_prompt": 3},
        {"engine": "vllm", "max_row": 3},
        {"algo": "sft", "datamodule": "sft", "callbacks": "sft", "responses_per_promp": 3},
        {"sampler": "uniform", "pilot": 3},
    ],
)
def test_keys_that_a_message_offers_exist_in_the_run(settings: dict[str, object]) -> None:
    *choices, name = settings
    with configured_by([], {group: settings[group] for group in choices}) as cfg:
        keys = {*all_keys(cfg)}
    with pytest.raises(UserError) as raised, configured_by([], settings):
        pass
    offered = re.findall(rf"([\w.]+)={settings[name]}", str(raised.value))
    assert {*offered} - {name} <= keys
    assert {key for key in keys if key.endswith(f".{name}s")} <= {*offered}


def test_a_broken_default_of_the_configuration_itself_is_named(conf: Path) -> None:
    (conf / "train.yaml").write_text("defaults: [{algo: ppo}, _self_]\nseed: 0\n")
    with pytest.raises(UserError, match="In 'train': Could not find 'algo/ppo'"):
        check_overrides(["sede=1"], config_dir=conf)


def test_a_path_of_the_home_folder_is_quoted_for_hydra(conf: Path) -> None:
    overrides = [
        "run_dir=~/x",
        "a=[~/b,c]",
        "a=~me/b,~/c",
        "~limits",
        "a='~/b'",
        "--config-dir=~/c",
        "a=b~c",
    ]
    quoted = ["run_dir='~/x'", "a=['~/b',c]", "a='~me/b','~/c'", "~limits", "a='~/b'"]
    assert quoted_homes(overrides) == [*quoted, "--config-dir=~/c", "a=b~c"]
    check_overrides(["+run_dir=~/x"], config_dir=conf)


def test_near_matches_come_best_first_and_never_repeat_the_name() -> None:
    names = ["seed", "algo.clip_low", "algo.clip_high", "data.clip_low"]
    assert near_matches("algo.clip_low", names)[0] == "data.clip_low"
    assert near_matches("algo.cliplow", names, limit=1) == ["algo.clip_low"]
    assert near_matches("nothing_like_it", names) == []


def test_the_packages_own_conf_is_found_before_one_beside_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "site" / "rlzoo"
    package.mkdir(parents=True)
    file = package / "launch" / "configuration.py"
    monkeypatch.setattr(rlzoo.utils.conf_folder, "__file__", str(file))
    with pytest.raises(UserError, match="installation of rlzoo is incomplete"):
        conf_dir()
    beside, inside = tmp_path / "site" / "conf", package / "conf"
    for folder in (beside, inside):
        folder.mkdir()
        assert conf_dir_or_none() != folder  # an empty folder is no configuration
        (folder / "train.yaml").write_text("seed: 0\n")
        assert conf_dir() == folder


def conf_dir_or_none() -> Path | None:
    try:
        return conf_dir()
    except UserError:
        return None


@pytest.mark.slow
def test_choices_take_import_paths_and_short_names(tmp_path):
    file = tmp_path / "run.yaml"
    file.write_text("algo: examples.extremes.Extremes\ntemplate: hashes\ndata: gsm8k\n")
    arguments = expand_config_file(["--config", str(file), "sampler=rlzoo.samplers.Uniform"])
    with hydra_config([*arguments, "algo.keep=3", "kl_coef=0.1"]) as cfg:
        assert (cfg.algo._target_, cfg.algo.keep) == ("examples.extremes.Extremes", 3)
        assert cfg.algo.kl_coef == 0.1 and cfg.algo.scale_by_std is not None, "keys of GRPO"
        assert cfg.sampler == {"_target_": "rlzoo.samplers.Uniform"}
        assert "####" in cfg.data.template.user_suffix
    with configured_by([], {"algo": "sft", "max_response_tokens": 5}) as cfg:
        assert cfg.datamodule.max_response_tokens == 5
    for settings in ({"template": "hashes"}, {"data.template": "hashes"}):
        with configured_by([], {"data": "gsm8k"} | settings) as cfg:
            assert "####" in cfg.data.template.user_suffix


@pytest.mark.slow
def test_algorithm_without_a_file_of_its_own_is_a_choice():
    with hydra_config(["algo=rlzoo.algos.PolicyAlgorithm", "clip_low=0.1"]) as cfg:
        assert (cfg.algo._target_, cfg.algo.clip_low) == ("rlzoo.algos.PolicyAlgorithm", 0.1)


def test_model_name_without_a_slash_is_a_folder_or_an_error(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match="no folder gpt2 either.* model=OWNER/gpt2"):
        check_overrides(["model=gpt2"], None)
    Path("gpt2").mkdir()
    with hydra_config(["model=gpt2"]) as cfg:
        assert cfg.model.path == "gpt2"


def test_usual_names_of_the_math_reward_suggest_it():
    with pytest.raises(UserError, match=r"Did you mean reward=math\?"):
        check_overrides(["reward=accuracy"], None)


@pytest.mark.slow
def test_keys_of_a_mapping_that_is_null_can_be_set():
    lora = {"r": 16, "alpha": 32}
    with configured_by([], {"lora": lora}) as cfg:
        assert cfg.model.lora == lora
    with hydra_config(["model.lora.r=16", "lora.alpha=32"]) as cfg:
        assert cfg.model.lora == lora


@pytest.mark.slow
def test_a_list_of_rewards_sums_them_in_a_file_and_an_override(tmp_path):
    file = tmp_path / "run.yaml"
    file.write_text("reward: [math, mine.short]")
    for arguments in (["--config", str(file)], ["reward=[math,mine.short]"]):
        with hydra_config(expand_config_file(arguments)) as cfg:
            assert cfg.reward.parts.short._target_ == "mine.short"
            assert cfg.reward.parts.accuracy is not None and cfg.reward.verdict == ["accuracy"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "added", ["reward=[math,mine.short]", "+reward.parts.short={_target_:mine.short}"]
)
@pytest.mark.parametrize("key", ["weight", "seconds", "max_chars"])
def test_keys_of_a_part_from_the_command_line_can_be_set_there(added, key):
    with hydra_config(expand_config_file([added, f"reward.parts.short.{key}=2"])) as cfg:
        assert cfg.reward.parts.short == {"_target_": "mine.short", key: 2}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["num_val", "val_prompts", "data.num_val", "data.val_prompts"])
@pytest.mark.parametrize("data, key", [("arithmetic", "num_val"), ("file", "val_prompts")])
def test_both_names_set_the_number_of_validation_prompts(name, data, key):
    with hydra_config([f"data={data}", f"{name}=3"]) as cfg:
        assert {x: cfg.data[x] for x in ("num_val", "val_prompts") if x in cfg.data} == {key: 3}


def test_a_choice_is_described_by_the_first_sentence_of_its_file():
    description = "Math verifier: 1 for a correct final answer, 0 for any other"
    assert choices("reward")["math"] == description
