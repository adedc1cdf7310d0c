"""Weights in the layout of the hub's files, a layer at a time."""

import random

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForImageTextToText

from rlzoo.engines.base import empty_model
from rlzoo.engines.vllm.hub_layout import CORRECTIONS, layer_of, to_hub_layout
from rlzoo.models.gather import stored_weights
from rlzoo_bench.families._tiny_image_models import TEXT, TOWER, save_model
from rlzoo_bench.families._tiny_models import tiny_model

pytestmark = pytest.mark.slow

CONVERTED = ("mixtral", "ernie4_5_moe", "qwen2_moe", "phimoe", "jamba", "gpt_neox", "nemotron_h")


def converted(model, seed=None):
    named = list(stored_weights(model).items())
    if seed is not None:
        random.Random(seed).shuffle(named)
    return dict(to_hub_layout(empty_model(model.config, images=True), named))


@pytest.mark.parametrize("family", [*CONVERTED, "llama"])
def test_weights_in_any_order_become_those_of_the_files(family, tmp_path):
    model = tiny_model(family)
    model.save_pretrained(tmp_path)
    files = load_file(tmp_path / "model.safetensors")
    assert family not in CORRECTIONS
    assert (files.keys() != stored_weights(model).keys()) == (family in CONVERTED)
    for seed in range(3):
        torch.testing.assert_close(converted(model, seed), files, rtol=0, atol=0)


def test_only_one_layer_is_gathered_at_a_time():
    model = tiny_model("mixtral", num_hidden_layers=12)  # layers.1 is a prefix of layers.10
    gathered = []

    def gather():
        for name, weight in stored_weights(model).items():
            gathered.append(layer_of(name))
            yield name, weight

    layers = [(layer_of(name), gathered[-1]) for name, _ in to_hub_layout(model, gather())]
    assert len(set(layers)) == 12 + 3  # embedding, norm and head
    assert all(sent == last_gathered for sent, last_gathered in layers)


def test_square_experts_of_qwen3_vl_are_transposed(tmp_path):
    """No shape would show that they are not."""
    model = AutoModelForImageTextToText.from_pretrained(save_model("qwen3_vl_moe", tmp_path))
    name = "model.language_model.layers.0.mlp.experts.gate_up_proj"
    experts = model.get_parameter(name)
    assert experts.shape[1] == experts.shape[2]
    assert torch.equal(converted(model)[name], experts.mT)


@pytest.mark.parametrize(
    "tower, prefix",
    [
        ("clip_vision_model", "vision_model."),
        ("siglip_vision_model", "vision_model."),
        ("pixtral", ""),
    ],
)
def test_tower_of_llava_has_the_prefix_of_its_files(tower, prefix):
    vision = TOWER | {"model_type": tower}
    text = TEXT | {"model_type": "llama"}
    config = AutoConfig.for_model("llava", vision_config=vision, text_config=text)
    names = [name for name in converted(empty_model(config)) if "vision_tower" in name]
    assert names and all(name.startswith(f"vision_tower.{prefix}") for name in names)
    assert {name.count("vision_model") for name in names} == {prefix.count("vision_model")}


def test_identity_experts_of_longcat_get_no_weights():
    """vLLM has none for them. Its model of this family loads on a CPU, but needs a GPU to run."""
    model = tiny_model("longcat_flash", moe_topk=2)
    experts = {name.split(".")[5] for name in converted(model) if ".experts." in name}
    assert model.config.zero_expert_num > 0
    assert experts == {str(index) for index in range(model.config.n_routed_experts)}
