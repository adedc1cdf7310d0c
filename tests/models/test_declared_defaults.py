"""Learning rates and sizes are data in a model's files, whichever model it is."""

import shutil

import pytest
from transformers import AutoModelForCausalLM

from rlzoo.algos import GRPO
from rlzoo.config.assembly.sizes import automatic_passes
from rlzoo.config.assembly.templates import choose_template
from rlzoo.config.choices import model_choice
from rlzoo.config.composition import compose_config
from rlzoo.config.placeholders import automatic_sizes
from rlzoo.errors import UserError
from rlzoo.export import export
from rlzoo.models.defaults import ModelDefaults, model_defaults
from rlzoo.models.paths import TINY
from rlzoo.models.saving import write_template
from rlzoo.models.trained_template import trained_template
from tests.helpers import warm
from tests.helpers.other_model import declare, make_other_model
from tests.helpers.released import FIXTURES

OWN = {"lr": 3e-5, "max_response_tokens": 40}


def undeclared_copy_of_tiny(folder):
    shutil.copytree(TINY, folder, ignore=shutil.ignore_patterns("rlzoo_config.yaml"))
    return declare(folder, None)


def configured(*overrides):
    cfg = compose_config(overrides, "train")
    return ModelDefaults(lr=cfg.lr, critic_lr=cfg.critic_lr, **cfg.sizes)


@pytest.mark.slow
def test_the_choice_tiny_agrees_with_the_data_beside_the_weights():
    assert configured("model=tiny") == configured(f"model={TINY}") == model_defaults("tiny")
    assert model_defaults("tiny").lr == 1e-4


def test_the_shape_of_the_tiny_policy_means_nothing(tmp_path):
    folder = undeclared_copy_of_tiny(tmp_path / "model")
    assert configured(f"model={folder}") == model_defaults(folder) == ModelDefaults()


@pytest.mark.slow
def test_any_model_may_declare_defaults(tmp_path):
    folder = declare(make_other_model(tmp_path), OWN)
    assert configured(f"model={folder}") == model_defaults(folder) == ModelDefaults(**OWN)
    assert configured(f"model={folder}", "lr=1e-6").lr == 1e-6
    assert configured("model=hf", f"model.path={folder}") == ModelDefaults(lr=OWN["lr"])
    assert model_choice(AutoModelForCausalLM.from_pretrained(folder)) == {"model": "declared"}
    cfg = compose_config([f"model={folder}"], "train")
    assert len(automatic_sizes(cfg)) == 4
    assert automatic_passes(cfg) == 3
    assert automatic_passes(compose_config([f"model={TINY}"], "train")) == 0


def test_an_unknown_default_is_refused(tmp_path):
    folder = declare(make_other_model(tmp_path), {"learning_rate": 0.1})
    with pytest.raises(UserError, match="learning_rate.*these keys: lr, critic_lr"):
        compose_config([f"model={folder}"], "train")


@pytest.mark.slow
def test_defaults_are_handed_on_without_the_rate_of_a_supervised_run(tmp_path):
    base = declare(make_other_model(tmp_path / "base"), OWN)
    run = tmp_path / "run"
    sizes = ["batch_size=2", "updates_per_step=1", "max_updates=1", "num_train=8", "num_val=2"]
    warm.passed(run, "algo=sft", f"model={base}", "lr=2e-3", "logger=csv", *sizes, small=False)
    export(run / "checkpoints" / "last.ckpt", tmp_path / "exported")
    GRPO(run / "policy", lr=5e-3).save_pretrained(tmp_path / "saved")
    shutil.rmtree(base)
    for folder in (run / "policy", tmp_path / "exported", tmp_path / "saved"):
        assert configured(f"model={folder}") == ModelDefaults(**OWN)


@pytest.mark.slow
@pytest.mark.parametrize("version", [f"format_{number}" for number in range(1, 6)])
def test_a_released_policy_has_the_defaults_and_the_template_of_its_run(version, tmp_path):
    first = undeclared_copy_of_tiny(tmp_path / "outputs" / "first" / "policy")
    shutil.copy(FIXTURES / version / "config.yaml", first.parent)
    second = undeclared_copy_of_tiny(tmp_path / "outputs" / "second" / "policy")
    settings = (first.parent / "config.yaml").read_text()
    settings = settings.replace("path: tiny", "path: outputs/first/policy")
    (second / "rlzoo_config.yaml").write_text(settings)
    for folder in (first, second):
        assert configured(f"model={folder}") == model_defaults("tiny")
        cfg = compose_config([f"model={folder}", "data=gsm8k"], "train")
        choose_template(cfg, None)
        assert (cfg.data.template.system, cfg.data.template.user_suffix) == (None, "")
    GRPO(second).save_pretrained(tmp_path / "saved")
    shutil.rmtree(tmp_path / "outputs")
    assert model_defaults(tmp_path / "saved") == model_defaults("tiny")


def test_config_file_of_a_project_does_not_describe_the_models_below_it(tmp_path):
    model = undeclared_copy_of_tiny(tmp_path / "models" / "downloaded")
    shutil.copy(FIXTURES / "format_5" / "config.yaml", tmp_path)
    assert model_defaults(model) == model_defaults(None)
    assert trained_template(str(model)) is None


def test_saved_template_keeps_the_order_of_keys_that_a_prompt_shows(tmp_path):
    arguments = {"tools": [{"type": "function", "function": {"name": "f", "description": "g"}}]}
    write_template(tmp_path, {"arguments": arguments})
    assert str(trained_template(str(tmp_path))["arguments"]) == str(arguments)
