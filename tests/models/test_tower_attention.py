"""The attention backend is chosen for the language model, and never for a frozen tower."""

from pathlib import Path

import pytest

import rlzoo
from rlzoo.data.vision.tower import tower_of
from rlzoo.engines.transformers.decoding import ATTENTION
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models.attention import PACKED, attention_of, is_packed, set_attention
from rlzoo.models.fast_paths import Switches
from rlzoo.models.policy import load_policy
from rlzoo_bench.families import _tiny_image_models as image_models

pytestmark = pytest.mark.slow

AUDIO = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
AUDIO |= {"output_proj_dims": 16, "subsampling_conv_channels": [4, 4]}


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    """A small Gemma 4 E2B. Its audio tower supports only eager attention."""
    family = image_models.FAMILIES["gemma4"]
    text = family.config["text_config"] | {"use_bidirectional_attention": None}
    config = family.config | {"audio_config": AUDIO, "text_config": text}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(image_models.FAMILIES, "gemma4", family._replace(config=config))
        return image_models.save_model("gemma4", tmp_path_factory.mktemp("gemma4"))


def tower_backends(model):
    towers = (model.model.vision_tower, model.model.audio_tower)
    return [attention_of(tower) for tower in towers]


def test_trainer_and_engine_leave_the_towers_alone(path):
    policy = load_policy(path)
    defaults = tower_backends(policy)
    assert is_packed(policy) and is_packed(policy.get_decoder())
    assert set(defaults) <= {"sdpa", "eager"}
    Switches([policy], [policy]).set([])
    assert attention_of(policy.get_decoder()) == "sdpa"
    set_attention(policy, PACKED)
    engine = TransformersEngine(lambda: policy, [0], 1, device="cpu")
    assert attention_of(engine.model.get_decoder()) == ATTENTION
    assert tower_backends(engine.model) == defaults


@pytest.mark.parametrize("attention", ["sdpa", "eager"])
def test_setting_applies_to_the_language_model(path, attention):
    policy = load_policy(path, attention=attention)
    assert attention_of(policy) == attention_of(policy.get_decoder()) == attention
    assert attention_of(policy.model.vision_tower) == "sdpa"


def test_images_are_encoded_beside_an_eager_tower(path):
    tower = tower_of(load_policy(path, images=True))
    assert attention_of(tower.module.vision_tower) == "sdpa"


def test_only_one_module_switches_the_backend():
    """transformers' own method also switches the towers."""
    files = Path(rlzoo.__file__).parent.rglob("*.py")
    callers = [file.name for file in files if ".set_attn_implementation(" in file.read_text()]
    assert callers == ["attention.py"]


def test_text_is_packed_although_images_need_a_mask(tmp_path):
    """transformers declares no flash attention for Gemma 3 as a whole, because of its images."""
    assert is_packed(load_policy(image_models.save_model("gemma3", tmp_path)))
