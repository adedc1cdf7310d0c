"""`rlzoo.train` with a model that has peft's adapters."""

import pytest
import torch
from omegaconf import OmegaConf
from peft import AutoPeftModelForCausalLM, IA3Config, LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from rlzoo.api.given_inputs import add_inputs
from rlzoo.errors import UserError
from rlzoo.models.policy import load_policy
from tests.helpers import number_run
from tests.models.loaded_models import load_in_4_bits, logits, tiny, with_trained_adapters


def model_settings(model, run_dir, lora=None):
    cfg = OmegaConf.create({"run_dir": str(run_dir), "model": {"lora": lora}, "data": {}})
    add_inputs(cfg, model, None, None, {})
    return cfg.model


def by_transformers():
    model = tiny()
    model.add_adapter(LoraConfig(r=4, init_lora_weights=False))
    return model


@pytest.mark.parametrize(
    ("build", "is_trained"),
    [
        (lambda: with_trained_adapters(tiny(), use_rslora=True), True),
        (lambda: get_peft_model(tiny(), LoraConfig(r=4)), False),
        (by_transformers, True),
    ],
    ids=["trained", "new", "transformers"],
)
@pytest.mark.slow
def test_copy_computes_the_same_and_has_equal_adapters(build, is_trained, tmp_path, caplog):
    model = build()
    expected = logits(model)
    settings = model_settings(model, tmp_path)
    copy = load_policy(settings.path, lora=OmegaConf.to_container(settings.lora))
    torch.testing.assert_close(logits(copy), expected, atol=1e-3, rtol=1e-3)
    shapes = [[p.shape for p in x.parameters() if p.requires_grad] for x in (copy, model)]
    assert shapes[0] == shapes[1]
    assert torch.equal(logits(model), expected)
    assert ("Merging the model's adapters" in caplog.text) == is_trained


@pytest.mark.slow
def test_given_lora_settings_hold(tmp_path):
    assert model_settings(with_trained_adapters(tiny()), tmp_path, {"r": 2}).lora == {"r": 2}


def test_adapters_that_cannot_train_are_refused_unsaved(tmp_path):
    with pytest.raises(UserError, match="IA3Config"):
        model_settings(get_peft_model(tiny(), IA3Config()), tmp_path)
    with pytest.raises(UserError, match="use_dora"):
        model_settings(with_trained_adapters(tiny(), use_dora=True), tmp_path)
    assert not any(tmp_path.iterdir())


@pytest.mark.slow
def test_a_model_in_4_bits_needs_untrained_adapters(tmp_path):
    with pytest.raises(UserError, match=r"4-bit.*GRPO\(model\)"):
        model_settings(with_trained_adapters(load_in_4_bits()), tmp_path)
    settings = model_settings(get_peft_model(load_in_4_bits(), LoraConfig(r=4)), tmp_path)
    assert settings.quantization is not None
    lora = OmegaConf.to_container(settings.lora)
    assert load_policy(settings.path, lora=lora, quantization=settings.quantization).lora["r"] == 4


@pytest.mark.slow
def test_a_peft_model_trains_and_resumes(tmp_path):
    model = get_peft_model(tiny(), LoraConfig(r=2, target_modules="all-linear"))
    before = logits(model)
    number_run.train(tmp_path, model=model, max_responses=16, lr=1e-2)
    number_run.train(tmp_path, model=model, max_responses=32, lr=1e-2, ckpt_path="last")
    trained = logits(AutoModelForCausalLM.from_pretrained(tmp_path / "policy"))
    adapted = logits(AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter"))
    torch.testing.assert_close(adapted, trained, atol=1e-3, rtol=1e-3)
    assert not torch.allclose(trained, before, atol=1e-3)
    assert torch.equal(logits(model), before)
