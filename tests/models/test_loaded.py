"""A loaded transformers or peft model as the policy."""

import copy
import dataclasses
import gc
from pathlib import Path

import pytest
import torch
from peft import IA3Config, LoraConfig, PeftModel, PromptTuningConfig, get_peft_model
from transformers import AutoConfig, AutoModel, AutoModelForCausalLM

from rlzoo.errors import UserError
from rlzoo.models.attention import is_packed
from rlzoo.models.loading import TINY, load_config
from rlzoo.models.lora import from_peft
from rlzoo.models.lora.adapters import initial_policy, is_adapter, lora_of, merged_weights
from rlzoo.models.source import PolicySource
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer
from tests.models.loaded_models import TOKENS, gpt2, logits, tiny, with_trained_adapters

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*(fan_in_fan_out|tie_word_embeddings|Conv1D)"),
]


def assert_same_logits(model, expected):
    torch.testing.assert_close(logits(model), expected, atol=2e-4, rtol=0)


@pytest.mark.parametrize("make, as_function", [(tiny, False), (gpt2, False), (gpt2, True)])
def test_first_model_is_the_users_and_the_others_are_copies(make, as_function):
    model = make()
    expected = logits(model.eval())
    source = PolicySource((lambda: model) if as_function else model)
    engine = source.engine_factory()
    policy = source.build().train()
    reference = source.build().train()
    assert policy is model
    assert_same_logits(policy, expected)  # so without dropout
    for parameter in policy.parameters():
        parameter.data.zero_()
    assert_same_logits(reference, expected)
    assert_same_logits(engine, expected)


def test_loaded_model_is_packed_and_still_generates():
    model = tiny()
    expected = model.generate(TOKENS, max_new_tokens=8, do_sample=False)
    assert is_packed(PolicySource(model).build())
    assert torch.equal(model.generate(TOKENS, max_new_tokens=8, do_sample=False), expected)


def test_path_describes_the_model_in_memory():
    model = tiny()
    model.resize_token_embeddings(200, mean_resizing=False)
    model.generation_config.eos_token_id = [5, 6]
    source = PolicySource(model)
    path = source.path
    tokenizer = load_tokenizer(path)
    assert load_config(path).vocab_size == 200 and not any(Path(path).glob("*.safetensors"))
    assert tokenizer("12 + 30").input_ids == load_tokenizer("tiny")("12 + 30").input_ids
    assert {5, 6} <= {*eos_token_ids(path, tokenizer)}
    del source
    gc.collect()
    assert not Path(path).exists()


def test_model_without_a_name_needs_a_tokenizer():
    source = PolicySource(gpt2())
    assert load_config(source.path).architectures == ["GPT2LMHeadModel"]
    with pytest.raises(UserError, match=r"RolloutDataModule\(tokenizer="):
        load_tokenizer(source.path)
    assert load_tokenizer(source.path, tokenizer_path=str(TINY)).token_limits.vocabulary == 128


@pytest.mark.parametrize(
    "make, settings",
    [
        (tiny, {}),
        (tiny, {"target_modules": "all-linear", "use_rslora": True, "lora_dropout": 0.1}),
        (tiny, {"target_modules": r".*\.(up|q)_proj", "exclude_modules": ["layers.0.mlp.up_proj"]}),
        (tiny, {"layers_to_transform": [1], "target_modules": ["v_proj"]}),
        (gpt2, {"task_type": "CAUSAL_LM"}),
    ],
)
def test_trained_adapters_are_in_policy_engine_and_reference(make, settings):
    model = with_trained_adapters(make(), **settings)
    expected = logits(model.eval())
    source = PolicySource(model)
    policy = source.build().train()
    assert policy is model.get_base_model()
    assert all(p.requires_grad == is_adapter(name) for name, p in policy.named_parameters())
    assert_same_logits(source.engine_factory(), expected)
    for name, parameter in policy.named_parameters():
        if is_adapter(name):
            parameter.data.zero_()
    assert not torch.allclose(logits(policy), expected, atol=1e-3)
    with initial_policy(policy) as reference:
        assert_same_logits(reference, expected)
    assert not torch.allclose(logits(policy), expected, atol=1e-3)


@pytest.mark.parametrize("load", ["peft", "transformers"])
def test_adapters_from_a_directory_train(load, tmp_path):
    saved = with_trained_adapters(tiny())
    saved.save_pretrained(tmp_path / "adapter")
    model = tiny()
    if load == "peft":
        model = PeftModel.from_pretrained(model, tmp_path / "adapter")
    else:
        model.load_adapter(str(tmp_path / "adapter"))
    policy = PolicySource(model).build()
    assert all(p.requires_grad == is_adapter(name) for name, p in policy.named_parameters())
    policy.save_pretrained(tmp_path / "merged")
    assert_same_logits(AutoModelForCausalLM.from_pretrained(tmp_path / "merged"), logits(saved))


def test_function_that_adds_adapters_to_one_model_is_called_once():
    model = tiny()
    calls = []

    def policy():
        calls.append(with_trained_adapters(model))
        return calls[-1]

    source = PolicySource(policy)
    assert source.path is None and not calls
    assert load_tokenizer(source.find_path())
    assert source.build() is model and source.build() is not model and len(calls) == 1


@pytest.mark.parametrize("targets", [None, "all-linear", ["k_proj", "up_proj"]])
@pytest.mark.parametrize("make", [tiny, lambda: "tiny"], ids=["loaded", "name"])
def test_lora_config_gives_the_adapters_of_peft(make, targets):
    config = LoraConfig(r=4, lora_alpha=6, use_rslora=True, target_modules=targets)
    policy = PolicySource(make(), lora=config).build()
    expected = get_peft_model(tiny(), config).get_base_model()
    scales = [
        {name: layer.scaling for name, layer in model.named_modules() if hasattr(layer, "lora_A")}
        for model in (policy, expected)
    ]
    assert scales[0] == scales[1] and lora_of(policy)["alpha"] == 12


def test_every_field_of_a_lora_config_is_known_or_refused():
    known = from_peft.TRANSLATED | from_peft.WITHOUT_EFFECT
    names = {field.name for field in dataclasses.fields(LoraConfig)}
    assert known | from_peft.LAYER_CHOICE <= names
    for name in names - known:
        config = LoraConfig()
        setattr(config, name, "changed")
        with pytest.raises(UserError, match=f"{name}='changed'"):
            PolicySource("tiny", lora=config)


def merged_in_place():
    model = with_trained_adapters(tiny())
    model.merge_adapter()
    return model


REFUSED = {
    "use_dora=True": lambda: with_trained_adapters(tiny(), use_dora=True),
    "bias='all'": lambda: with_trained_adapters(tiny(), bias="all"),
    "modules_to_save": lambda: with_trained_adapters(tiny(), modules_to_save=["norm"]),
    "rank_pattern": lambda: with_trained_adapters(tiny(), rank_pattern={"q_proj": 2}),
    "init_lora_weights='pissa'": lambda: with_trained_adapters(tiny(), init_lora_weights="pissa"),
    "adapter on lm_head": lambda: with_trained_adapters(tiny(), target_modules=["lm_head"]),
    "on model.embed_tokens": lambda: with_trained_adapters(tiny(), target_modules=["embed_tokens"]),
    "adapter_name": lambda: get_peft_model(tiny(), LoraConfig(), adapter_name="sft"),
    "unmerge_adapter": merged_in_place,
    "IA3Config": lambda: get_peft_model(tiny(), IA3Config()),
    "PromptTuningConfig": lambda: get_peft_model(
        tiny(), PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    ),
    "AutoModelForCausalLM": lambda: AutoModel.from_pretrained(TINY),
    "float16": lambda: tiny(dtype=torch.float16),
    "frozen": lambda: tiny().requires_grad_(False),
    "device_map": lambda: tiny().to("meta"),
}


@pytest.mark.parametrize("words", REFUSED)
def test_model_that_cannot_train_is_refused(words):
    with pytest.raises(UserError, match=words):
        PolicySource(REFUSED[words]())


def test_adapters_are_not_added_twice():
    with pytest.raises(UserError, match="Remove lora="):
        PolicySource(with_trained_adapters(tiny()), lora={"r": 2})


def test_policy_whose_adapters_peft_has_merged_is_a_plain_model(tmp_path):
    model = with_trained_adapters(tiny())
    PolicySource(model).build()
    expected = logits(model)
    plain = model.merge_and_unload().requires_grad_(True)
    plain.save_pretrained(tmp_path)
    assert_same_logits(AutoModelForCausalLM.from_pretrained(tmp_path), expected)
    policy = PolicySource(plain).build()
    assert lora_of(policy) is None
    assert dict(merged_weights(policy)).keys() == dict(tiny().named_parameters()).keys()


def test_weights_in_shared_memory_are_copied():
    policy = PolicySource(tiny().share_memory()).build()
    assert not any(parameter.is_shared() for parameter in policy.parameters())


def test_copies_have_the_policys_weights_although_its_function_is_random():
    source = PolicySource(
        lambda: AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(TINY))
    )
    assert_same_logits(source.build(), logits(source.build()))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_model_cast_after_loading_has_the_rotary_frequencies_of_its_engine(dtype):
    source = PolicySource(tiny().bfloat16().to(dtype))
    expected = dict(source.engine_factory().named_buffers())
    torch.testing.assert_close(dict(source.build().named_buffers()), expected, atol=0, rtol=0)


def test_deep_copy_keeps_the_description():
    source = copy.deepcopy(PolicySource(gpt2()))
    assert load_config(source.path).model_type == "gpt2"


def test_tokenizer_may_name_the_included_model():
    assert load_tokenizer("tiny", tokenizer_path="tiny").name_or_path == str(TINY)
