"""Which model vLLM builds, and for which families `engine=auto` does without it."""

import json
import logging
from functools import partial

import pytest
import torch
from transformers import AutoConfig

from rlzoo.engines import auto
from rlzoo.engines.base import empty_model
from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.engines.vllm.arguments import policy_arguments
from rlzoo.engines.vllm.classes import ClassState, move_changes_to_subclass
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.engines.vllm.errors import FAILING_FAMILIES
from rlzoo.engines.vllm.overrides import hf_overrides
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo.models.lora.adapters import merged_weights
from rlzoo_bench.families._vllm_models import family_settings
from tests.engines.vllm.vllm_families import make_policy
from tests.models.published_layouts import WRITERS

pytestmark = pytest.mark.vllm


def test_engine_of_transformers_gets_buffers(tmp_path):
    policy = make_policy("gemma4_text", tmp_path)
    engine = TransformersEngine(lambda: make_policy("gemma4_text", tmp_path), [0], 1, device="cpu")
    for name, buffer in policy.named_buffers():
        if name.endswith("layer_scalar"):
            buffer.fill_(1.3)
    engine.load_weights(merged_weights(policy), 0)
    sequences = [[5, 6, 7, 8, 9, 10]]
    expected = sequence_logprobs(policy, sequences, torch.device("cpu"))
    torch.testing.assert_close(engine.score(sequences), expected)


def test_vllm_builds_the_class_of_the_trainer(tmp_path):
    """Of Qwen3.5, which also takes images, transformers trains the text model alone."""
    weights = dict(merged_weights(make_policy("qwen3_5", tmp_path)))
    lengths = {"max_prompt_tokens": 8, "max_response_tokens": 8}
    engine = VLLMEngine(str(tmp_path), [0], **lengths)
    assert engine.shapes == {name: weight.shape for name, weight in weights.items()}
    assert engine._arguments()["hf_overrides"]["architectures"] == ["Qwen3_5ForCausalLM"]
    assert engine.architectures == ["Qwen3_5ForCausalLM"]
    server = VLLMServerEngine(str(tmp_path), [0], servers=1, **lengths)
    assert json.dumps(engine.hf_overrides) in server.own_settings.command(server, "::1", 1)
    server = VLLMServerEngine(str(tmp_path), [0], servers=1, dtype="bfloat16", **lengths)
    for enabled in (True, False):
        server.use_float32_head(enabled)
        command = " ".join(server.own_settings.command(server, "::1", 1))
        assert command.count('"head_dtype": "float32"') == 2 * enabled


def test_vllm_reads_a_quantized_release_as_the_trainer_does(tmp_path):
    """Mistral publishes FP8, and a second set of files in a format of its own."""
    from vllm.transformers_utils.config import get_config

    WRITERS["fp8_mixture"](tmp_path)
    (tmp_path / "consolidated.safetensors").touch()
    (tmp_path / "params.json").write_text("{}")
    engine = VLLMEngine(str(tmp_path), [0], max_prompt_tokens=8, max_response_tokens=8)
    arguments = engine._arguments()
    config = get_config(
        arguments["model"],
        trust_remote_code=False,
        config_format=arguments.get("config_format", "auto"),
        hf_overrides_kw=arguments["hf_overrides"],
    )
    assert (config.architectures, config.quantization_config) == (["Qwen3MoeForCausalLM"], None)


def test_vllm_takes_the_trainers_tokenizer_for_images(tmp_path):
    """For images vLLM loads a tokenizer, and would choose Mistral's own format."""
    from vllm.tokenizers.registry import resolve_tokenizer_args

    (tmp_path / "consolidated.safetensors").touch()
    (tmp_path / "tekken.json").write_text("{}")
    requested = policy_arguments(str(tmp_path), 16, images=True).get("tokenizer_mode", "auto")
    mode, *_ = resolve_tokenizer_args(str(tmp_path), tokenizer_mode=requested)
    assert mode == "hf"


def test_class_can_be_built_after_vllm_gave_it_a_constructor():
    class Model(torch.nn.Linear): ...

    original = ClassState.of(Model)
    Model.__new__ = lambda cls, *sizes: object.__new__(cls)  # as vLLM 0.36 does
    move_changes_to_subclass(Model, original)
    assert Model(2, 3).out_features == 3


def test_code_that_vllm_swaps_in_stays_in_its_subclass():
    class Model(torch.nn.Module):
        def forward(self, value=1, *, factor=2):
            return value * factor

    def compiled(self, value, *, factor):
        return "compiled"

    subclass = move_changes_to_subclass(Model, ClassState.of(Model))
    assert subclass()() == 2

    # vLLM recognizes what Dynamo has compiled by the code object, and swaps it for each pass.
    assert subclass.forward.__code__ is Model.forward.__code__
    subclass.forward.__code__ = compiled.__code__
    assert (subclass()(), Model()()) == ("compiled", 2)


def test_multimodal_model_starts_without_its_processor(tmp_path):
    """The processor would refuse an engine that has no tokenizer."""
    make_policy("qwen3_5", tmp_path)
    lengths = {"max_prompt_tokens": 8, "max_response_tokens": 8}
    assert VLLMEngine(str(tmp_path), [0], **lengths)._arguments()["language_model_only"] is True
    server = VLLMServerEngine(str(tmp_path), [0], servers=1, **lengths)
    assert "--language-model-only" in server.own_settings.command(server, "::1", 1)


@pytest.mark.parametrize("family", FAILING_FAMILIES)
def test_auto_avoids_a_family_that_fails_and_says_why(family, tmp_path, monkeypatch, caplog):
    AutoConfig.for_model(family, **family_settings(family)).save_pretrained(tmp_path)
    monkeypatch.setattr(auto, "why_not_vllm", lambda accelerator: None)  # as on a GPU
    vllm = partial(VLLMEngine, str(tmp_path), max_prompt_tokens=8, max_response_tokens=8)
    with caplog.at_level(logging.INFO, "rlzoo"):
        assert auto.auto_engine(vllm, lambda **tokens: "transformers", [0], 1) == "transformers"
    assert f"{family}: {FAILING_FAMILIES[family]}" in caplog.text


@pytest.mark.parametrize("is_interleaved", [True, None])
def test_only_settings_that_a_config_lacks_are_overridden(is_interleaved):
    """So the servers of a model from the hub need no further option."""
    rope = {"rope_type": "default", "rope_theta": 100.0, "mrope_interleaved": is_interleaved}
    text = {"rope_parameters": rope, "num_hidden_layers": 1}
    config = AutoConfig.for_model("qwen3_vl", text_config=text, vision_config={"depth": 1})
    config.architectures = ["Qwen3VLForConditionalGeneration"]
    missing = {"text_config": {"rope_parameters": rope | {"mrope_interleaved": True}}}
    assert hf_overrides(config, empty_model(config)) == ({} if is_interleaved else missing)


def test_query_scaling_of_long_sequences_is_passed_on():
    text = AutoConfig.for_model("ministral3", num_hidden_layers=1)
    text.rope_parameters["llama_4_scaling_beta"] = 0.3
    config = AutoConfig.for_model(
        "mistral3", text_config=text, vision_config={"num_hidden_layers": 1}
    )
    overrides = hf_overrides(config, empty_model(config))
    expected = {"beta": 0.3, "original_max_position_embeddings": 16384}
    assert overrides["text_config"]["llama_4_scaling"] == expected
