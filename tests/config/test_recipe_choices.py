"""A choice beside a recipe wins, or the run says which value the recipe keeps."""

import pytest
from hydra.core.global_hydra import GlobalHydra

from rlzoo.cli.evaluate import configuration
from rlzoo.config.composition import PARTS, complete_arguments, compose_config, hydra_config
from rlzoo.config.config_file import with_saved_settings
from rlzoo.config.names import to_container
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.recipes import read_layers, recipe_warnings
from rlzoo.config.sweeps import JobLoader
from rlzoo.errors import UserError
from rlzoo.launch.inputs import check_start
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import value_at

FOLDER = conf_dir() / "experiment"
RECIPES = sorted(str(x.relative_to(FOLDER).with_suffix("")) for x in FOLDER.rglob("*.yaml"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("open_rs/exp3 trainer=gpu8", {"trainer.devices": 8}),
        ("open_rs/exp3", {"trainer.devices": 4}),
        ("gsm8k_lora trainer=gpu", {"trainer.devices": 1}),
        ("gsm8k_lora model=tiny", {"model.path": "tiny", "model.lora.r": 32, "lr": 3e-5}),
        ("gsm8k_lora model.path=a/b model=tiny", {"model.path": "a/b"}),
        ("geometry3k data=gsm8k algo=dapo", {"data.path": "openai/gsm8k", "algo.clip_high": 0.28}),
        ("geometry3k clip_high=0.5 algo=dapo", {"algo.clip_high": 0.5, "algo.kl_coef": 0.01}),
    ],
)
def test_choice_wins_over_the_recipe_but_not_over_a_value(command, expected):
    cfg = compose_config(f"experiment={command}".split(), "train")
    assert {key: value_at(cfg, key) for key in expected} == expected


@pytest.mark.slow
def test_choice_wins_with_flags_and_in_a_sweep():
    overrides = ["experiment=word_problems", "model=tiny"]
    arguments = complete_arguments(["--cfg", "job", *overrides])
    assert arguments == ["--cfg", "job", "model.path='tiny'", *overrides]
    with hydra_config([]) as cfg:
        loader = JobLoader(GlobalHydra.instance().config_loader().get_search_path())
        assert loader.load_sweep_config(cfg, overrides).model.path == "tiny"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "kept"),
    [
        ("geometry3k algo=gspo", "algo.clip_high=0.3"),
        ("open_rs/exp3 algo=dapo", "sampler='uniform'"),
        ("gvm/as_released_grpo trainer=slurm", "trainer.max_epochs=1"),
        ("mine trainer=gpu8", "trainer.devices=3"),
    ],
)
def test_value_that_the_recipe_keeps_is_named(command, kept, tmp_path):
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment/mine.yaml").write_text("# @package _global_\ntrainer: {devices: 3}\n")
    overrides = [f"hydra.searchpath=[file://{tmp_path}]", *f"experiment={command}".split()]
    with hydra_config(overrides[:1]):
        assert f"sets {kept}," in " ".join(recipe_warnings(overrides, []))
        assert kept not in " ".join(recipe_warnings(overrides, [kept.partition("=")[0]]))


@pytest.mark.slow
@pytest.mark.heavy
def test_no_recipe_replaces_a_chosen_value_in_silence():
    """Goes through all recipes and options, and composes those that set the same key."""
    folders = (x for x in conf_dir().rglob("*/") if not x.is_relative_to(FOLDER))
    choices = [
        (str(folder.relative_to(conf_dir())), file.stem)
        for folder in sorted(folders)
        for file in sorted(folder.glob("*.yaml"))
        if folder.name != "curate" and file.stem not in PARTS
    ]
    with hydra_config([]):
        loader = GlobalHydra.instance().config_loader()
        recipes = {name: read_layers(loader, [f"experiment={name}"]) for name in RECIPES}
        groups = {key.split(".")[0] for x in recipes.values() for key in x.recipe}
        choices = [x for x in choices if x[0].split("/")[0] in groups]
        options = {x: read_layers(loader, ["=".join(x)]) for x in choices}
    cases = {}
    for name, recipe in recipes.items():
        for (group, option), layers in options.items():
            values = {
                key: value
                for key, value in layers.below.items()
                if key.startswith(group.replace("/", ".") + ".") and key not in layers.class_keys
                if group != "data" or not key.startswith("data.template.")
                if value not in (recipe.recipe.get(key, value), None, "???")
                if "${" not in str(value)
            }
            if values:
                # Recipes with the same choice and the same conflicts need only one composition.
                cases[group, option, recipe.choices.get(group), str(values)] = name, values
    assert len(cases) > 50
    for (group, option, *_), (name, values) in cases.items():
        overrides = [f"experiment={name}", f"{group}={option}"]
        with hydra_config(overrides) as cfg:
            settings = to_container(cfg, resolve=False)
            lost = [key for key, value in values.items() if value_at(settings, key) != value]
            warnings = " ".join(recipe_warnings(overrides, [])) if lost else ""
        assert all(f"sets {key}=" in warnings for key in lost), overrides


def test_saved_run_replaces_no_choice_in_silence(caplog):
    with pytest.raises(UserError, match="experiment=gsm8k_lora has no effect"):
        with_saved_settings({"model": {}}, ["experiment=gsm8k_lora"])
    with_saved_settings({"model": {}}, ["algo=dapo", "sampler=gvm"])
    assert not caplog.text
    with_saved_settings({"model": {}}, ["algo=dapo"])
    assert "defaults to sampler=dynamic" in caplog.text


@pytest.mark.slow
def test_setting_of_a_suite_wins_in_any_spelling():
    own = ["++eval.gsm8k.k=3", "eval.gsm8k={top_k:5}"]
    suite = configuration(["eval=gsm8k", *own, "k=8", "top_k=9", "top_p=0.5"]).eval.gsm8k
    assert (suite.k, suite.top_k, suite.top_p) == (3, 5, 0.5)


@pytest.mark.slow
def test_start_of_a_plan_warns_of_a_kept_value(caplog):
    with configured_by(["experiment=open_rs/exp3"], {"algo": "dapo", "plan": True}) as cfg:
        check_start(cfg)
    assert "sets sampler='uniform', which takes precedence" in caplog.text
