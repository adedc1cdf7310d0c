"""policy/ has the names that transformers 4 reads, with the values of the original files."""

import json
import shutil

import pytest
from transformers import AutoModelForCausalLM
from transformers.models.auto.configuration_auto import CONFIG_MAPPING

from rlzoo.models.paths import TINY
from rlzoo.models.policy import load_frozen
from rlzoo.models.saving import save_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.models.transformers4 import add_old_names

SIZES = {
    **{"vocab_size": 352, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2},
    **{"num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 512},
    **{"eos_token_id": 0, "pad_token_id": 1, "bos_token_id": None},
}
FAST = {"tokenizer_class": "PreTrainedTokenizerFast"}
LLAMA3 = {
    **{"rope_type": "llama3", "factor": 32.0, "high_freq_factor": 4.0, "low_freq_factor": 1.0},
    "original_max_position_embeddings": 128,
}
LONG = {"type": "longrope", "short_factor": [1.0] * 8, "long_factor": [2.0] * 8}
LINEAR = {"rope_type": "linear", "factor": 8.0}
FAMILIES = {
    "llama": {"rope_theta": 5e5, "rope_scaling": LLAMA3},
    "qwen2": {"rope_theta": 1e6, "rope_scaling": None},
    "gpt_neox": {"rotary_pct": 1.0, "rotary_emb_base": 1000000},
    "gemma3_text": {
        "head_dim": 16,
        "rope_theta": 1e6,
        "rope_local_base_freq": 1e4,
        "rope_scaling": LINEAR,
    },
    "phi3": {"original_max_position_embeddings": 128, "rope_theta": 1e4, "rope_scaling": LONG},
}


def exported(folder, kind, config, tokenizer):
    """config.json and tokenizer_config.json of a policy/, whose model has these files."""
    config = SIZES | {"model_type": kind, "torch_dtype": "bfloat16"} | config
    model = CONFIG_MAPPING[kind].from_dict(json.loads(json.dumps(config)))
    AutoModelForCausalLM.from_config(model).save_pretrained(folder / "in")
    if "rope_parameters" not in config:
        (folder / "in/config.json").write_text(json.dumps(config))
    shutil.copy(TINY / "tokenizer.json", folder / "in")
    names = {"eos_token": "<|end|>", "pad_token": "<|pad|>"} | FAST | tokenizer
    (folder / "in/tokenizer_config.json").write_text(json.dumps(names))
    path = str(folder / "in")
    save_policy(load_frozen(path), load_tokenizer(path), folder / "out")
    return [
        json.loads((folder / "out" / x).read_text())
        for x in ("config.json", "tokenizer_config.json")
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", FAMILIES)
def test_rotary_settings_keep_their_old_names(kind, tmp_path):
    config, _ = exported(tmp_path, kind, FAMILIES[kind], {})
    assert {key: config.get(key) for key in FAMILIES[kind]} == FAMILIES[kind]
    assert config["torch_dtype"] == "float32", "of the exported weights"


@pytest.mark.slow
def test_model_that_transformers_5_wrote_gets_old_names(tmp_path):
    layers = {
        "full_attention": LINEAR | {"rope_theta": 1e6},
        "sliding_attention": {"rope_theta": 1e4, "rope_type": "default"},
    }
    config, _ = exported(tmp_path, "gemma3_text", {"head_dim": 16, "rope_parameters": layers}, {})
    expected = FAMILIES["gemma3_text"]
    assert {key: config.get(key) for key in expected} == expected


def test_old_key_that_would_replace_a_new_value_is_left_out(tmp_path):
    kind = CONFIG_MAPPING["llama"]
    (tmp_path / "config.json").write_text(json.dumps(SIZES | {"rope_scaling": LINEAR}))
    config = kind(**SIZES, name_or_path=str(tmp_path))  # a program has removed the scaling
    config.save_pretrained(tmp_path / "out")
    add_old_names(tmp_path / "out", config)
    assert kind.from_pretrained(tmp_path / "out").rope_parameters == config.rope_parameters


@pytest.mark.slow
def test_tokenizer_has_a_class_and_tokens_of_transformers_4(tmp_path):
    names = FAST | {"additional_special_tokens": ["<|user|>"]}
    _, tokenizer = exported(tmp_path, "llama", {}, names)
    assert {key: tokenizer.get(key) for key in names} == names
    assert "extra_special_tokens" not in tokenizer, "version 4 takes a mapping"
    assert "<|user|>" in load_tokenizer(str(tmp_path / "out")).all_special_tokens


@pytest.mark.parametrize("original", [None, LLAMA3])
def test_old_names_follow_changed_rotary_settings(original, tmp_path):
    old = {"rope_theta": 1e4, "rope_scaling": original}
    (tmp_path / "config.json").write_text(json.dumps(SIZES | old))
    rope = LINEAR | {"rope_theta": 5e5}
    config = CONFIG_MAPPING["llama"](**SIZES, rope_parameters=rope, name_or_path=str(tmp_path))
    config.save_pretrained(tmp_path / "out")
    add_old_names(tmp_path / "out", config)
    saved = json.loads((tmp_path / "out/config.json").read_text())
    assert [saved.get(key) for key in old] == [5e5, LINEAR]


@pytest.mark.slow
def test_old_key_that_a_family_refuses_is_left_out(tmp_path):
    config = CONFIG_MAPPING["gemma4"]()
    config.save_pretrained(tmp_path)
    add_old_names(tmp_path, config)
    saved = type(config).from_pretrained(tmp_path)
    assert saved.text_config.rope_parameters == config.text_config.rope_parameters


def test_config_in_the_working_directory_is_not_the_original(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config.json").write_text('{"private_note": 1}')
    config = CONFIG_MAPPING["llama"](**SIZES)
    config.save_pretrained(tmp_path / "out")
    add_old_names(tmp_path / "out", config)
    assert "private_note" not in (tmp_path / "out/config.json").read_text()
