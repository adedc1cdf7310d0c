"""Weight syncs into the real vLLM: after errors, with dummy values, and beside the trainer's
models. Each test starts its own engines."""

import json
import logging
import random
from contextlib import closing, contextmanager, nullcontext

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from rlzoo.engines.vllm import hub_layout
from rlzoo.engines.vllm.classes import ClassState
from rlzoo.engines.vllm.errors import VLLMError
from rlzoo.errors import is_out_of_memory
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo.models.lora.adapters import merged_weights
from rlzoo.models.policy import load_policy
from rlzoo_bench.families._vllm_models import family_settings, perturb, save_model
from tests.engines.gpu_engines import INSPECTION, make_engine
from tests.engines.vllm.vllm_policies import CUDA, GAP

pytestmark = [pytest.mark.vllm, pytest.mark.slow, pytest.mark.usefixtures("frozen_imports")]
pytest.importorskip("vllm")

SEQUENCES = [[*range(5, 25)], [3, 4, 5]]


@pytest.fixture(autouse=True)
def inspect_in_this_process(monkeypatch):
    """vLLM would start a process for each model class that it has not met on this machine."""
    monkeypatch.setattr(INSPECTION, lambda function: function())


@contextmanager
def started(path, **options):
    with closing(make_engine(path, **options)) as engine:
        engine.wake()
        yield engine


def model_of(engine):
    return engine._llm.apply_model(lambda model: model)[0]


def addresses_of(engine):
    """Where CUDA graphs read the weights. A CPU has none, and packs experts anew at each sync."""
    parameters = model_of(engine).named_parameters()
    return {name: x.data_ptr() for name, x in parameters if CUDA or "experts" not in name}


def agrees(engine, policy):
    trainer = sequence_logprobs(policy, SEQUENCES, torch.device("cpu"))
    gaps = (torch.cat(engine.score(SEQUENCES)) - torch.cat(trainer)).abs()
    return gaps.mean() < GAP if CUDA else gaps.max() < 1e-4


def agrees_after_sync(engine, policy):
    perturb(policy)
    engine.load_weights(merged_weights(policy), 0)
    return agrees(engine, policy)


@pytest.mark.sweep("qwen2")
@pytest.mark.parametrize("family", ["qwen2", "mixtral"])
def test_sync_can_be_repeated_after_an_error_at_any_weight(family, tmp_path, monkeypatch):
    """vLLM allocates a layer when its last weight has come, so that is where a GPU gets full."""
    from vllm.model_executor.model_loader.reload import layerwise

    path = save_model(family, tmp_path)
    policy = load_policy(path)
    with started(path) as engine:
        assert agrees_after_sync(engine, policy)
        addresses = addresses_of(engine)
        for count in random.Random(0).sample(range(14), 8):
            calls = iter(range(count, -1, -1))

            def allocate(*arguments, original=layerwise.materialize_layer, calls=calls):
                if next(calls, 0) == 0:
                    raise torch.OutOfMemoryError("CUDA out of memory.")
                original(*arguments)

            with monkeypatch.context() as patch, pytest.raises(RuntimeError) as error:
                patch.setattr(layerwise, "materialize_layer", allocate)
                engine.load_weights(merged_weights(policy), 1)
            assert is_out_of_memory(error.value)
            assert engine.version == -1
            assert agrees_after_sync(engine, policy), count
            assert addresses_of(engine) == addresses


def test_errors_name_cause_and_family_unless_they_are_the_trainers(tmp_path, monkeypatch):
    path = save_model("mixtral", tmp_path)
    policy = load_policy(path)

    def failing_gather():
        yield from list(merged_weights(policy))[:4]
        raise TimeoutError("a rank does not answer")

    with started(path) as engine:
        with monkeypatch.context() as patch, pytest.raises(VLLMError) as error:
            patch.setitem(hub_layout.CORRECTIONS, "mixtral", lambda model, weights: weights)
            engine.load_weights(merged_weights(policy), 0)
        for part in ("family mixtral", "no module or parameter named", "engine=transformers"):
            assert part in str(error.value)
        assert "Traceback" in engine.log_file.read_text()
        with pytest.raises(TimeoutError):
            engine.load_weights(failing_gather(), 0)
        assert agrees_after_sync(engine, policy)


def test_error_at_the_start_shows_the_cause_below_its_first_line(tmp_path):
    engine = make_engine(save_model("qwen2", tmp_path), options={"max_num_batched_tokens": 1})
    with pytest.raises(VLLMError, match="family qwen2.* max_num_batched_tokens.*=transformers"):
        engine.wake()


def test_error_that_vllm_only_logs_is_named(tmp_path, monkeypatch):
    def inspect(function):
        raise RuntimeError(
            "Error raised in subprocess:\nTraceback\nNo module named 'torchvision'\n"
        )

    monkeypatch.setenv("VLLM_CACHE_ROOT", str(tmp_path / "cache"))  # of earlier inspections
    monkeypatch.setattr(INSPECTION, inspect)
    with pytest.raises(VLLMError, match="No module named 'torchvision'") as error:
        make_engine(save_model("seed_oss", tmp_path)).wake()
    assert "gpu_memory_share" not in str(error.value)


@pytest.mark.heavy
def test_context_that_yarn_extends_is_that_of_the_trainer(tmp_path):
    """vllm-project/vllm#10293: `rope_scaling` is added to a config.json, and nothing else."""
    path = save_model("qwen2", tmp_path)
    config = json.loads((tmp_path / "config.json").read_text())
    yarn = {"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
    del config["rope_parameters"]
    config |= {"max_position_embeddings": 16, "rope_scaling": yarn}
    (tmp_path / "config.json").write_text(json.dumps(config))
    with started(path) as engine:
        assert agrees_after_sync(engine, load_policy(path))


@pytest.mark.heavy
def test_queries_beyond_the_original_context_are_scaled(tmp_path):
    path = save_model("ministral3", tmp_path)
    config = json.loads((tmp_path / "config.json").read_text())
    config["rope_parameters"] |= {"original_max_position_embeddings": 8, "llama_4_scaling_beta": 1}
    config["max_position_embeddings"] = 8 * int(config["rope_parameters"]["factor"])
    (tmp_path / "config.json").write_text(json.dumps(config))
    with started(path) as engine:
        assert agrees_after_sync(engine, load_policy(path))


def test_parameter_that_gets_no_weight_is_zero_and_named(tmp_path, monkeypatch, caplog):
    def without_final_norm(model, weights):
        return {name: x for name, x in weights.items() if name != "model.norm.weight"}

    path = save_model("qwen2", tmp_path)
    monkeypatch.setitem(hub_layout.CORRECTIONS, "qwen2", without_final_norm)
    with started(path) as engine, caplog.at_level(logging.WARNING, "rlzoo"):
        for _ in range(2):
            assert not agrees_after_sync(engine, load_policy(path))
            weight = model_of(engine).model.norm.weight
            assert not weight.any()
            weight.data.fill_(torch.nan)  # as after a sleep
    (warning,) = [x.message for x in caplog.records if x.name.startswith("rlzoo.engines")]
    assert "set to 0: model.norm.weight." in warning


@pytest.mark.heavy
@pytest.mark.sweep("olmo3")
@pytest.mark.parametrize("family", ["olmo3", "flex_olmo", "gpt_neox", "smollm3"])
def test_models_built_before_and_after_a_start_are_left_alone(family, tmp_path):
    """vLLM runs these families with the classes of transformers."""
    path = save_model(family, tmp_path)
    policy = load_policy(path)
    classes = {type(module) for module in policy.modules()}
    before = {kind: ClassState.of(kind) for kind in classes}
    for _ in range(2):
        with started(path) as engine:
            assert {kind: ClassState.of(kind) for kind in classes} == before
            assert agrees_after_sync(engine, policy)
            assert agrees_after_sync(engine, load_policy(path))


@pytest.fixture
def compiler_left_unused():
    """Other tests check that nothing has been compiled in their process."""
    yield
    torch._dynamo.reset()
    torch._dynamo.utils.counters.clear()


@pytest.mark.heavy
def test_vllm_still_compiles_its_copy_of_a_class(tmp_path, monkeypatch, compiler_left_unused):
    monkeypatch.setenv("VLLM_CPU_CI_ENV", "1")  # traces, but generates no code
    monkeypatch.setenv("VLLM_DISABLE_COMPILE_CACHE", "1")
    path = save_model("olmo3", tmp_path)
    policy = load_policy(path)
    with closing(make_engine(path)) as engine:
        engine.enforce_eager = False
        engine.wake()
        monkeypatch.setattr(engine, "_serving", nullcontext)  # which keeps a CPU from compiling
        assert agrees_after_sync(engine, policy)
        decoder = model_of(engine).model
        assert decoder.compiled or decoder.aot_compiled_fn is not None


def test_configuration_classes_stay_those_of_transformers(tmp_path):
    """vLLM registers DeepSeek-V3's class for DeepSeek-V3.2, and renames it."""
    path = save_model("deepseek_v32", tmp_path)
    before = type(AutoConfig.from_pretrained(path))
    engine = make_engine(path, options={"max_num_batched_tokens": 1})  # fails after that
    with pytest.raises(VLLMError):
        engine.wake()
    assert type(AutoConfig.from_pretrained(path)) is before
    assert AutoConfig.for_model("deepseek_v3").model_type == "deepseek_v3"
    assert type(AutoModelForCausalLM.from_pretrained(path)).__name__ == "DeepseekV32ForCausalLM"


@pytest.mark.heavy
def test_output_head_keeps_its_bias_if_vllm_pads_the_vocabulary(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(save_model("phi", tmp_path / "whole"))
    model.resize_token_embeddings(352)
    model.save_pretrained(tmp_path)
    with started(str(tmp_path)) as engine:
        assert agrees_after_sync(engine, model)
        assert agrees_after_sync(engine, model)


@pytest.mark.heavy
def test_nested_text_model_gets_its_own_settings(tmp_path):
    """vLLM's class for the text model of Llama 4 reads them at the top level."""
    config = AutoConfig.for_model("llama4", text_config=family_settings("llama4_text"))
    config.architectures = ["Llama4ForConditionalGeneration"]
    config.save_pretrained(tmp_path)
    policy = AutoModelForCausalLM.from_config(config.text_config).eval()
    with started(str(tmp_path)) as engine:
        assert agrees_after_sync(engine, policy)
