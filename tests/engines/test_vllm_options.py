"""Invalid settings of engine=vllm are refused before vLLM is imported."""

import pytest

from rlzoo.engines.base import SamplingParams
from rlzoo.engines.vllm import VLLMEngine
from rlzoo.errors import UserError
from rlzoo.models.loading import TINY
from tests.helpers import warm

LENGTHS = {"max_prompt_tokens": 8, "max_response_tokens": 8}


def make(**options: object) -> VLLMEngine:
    return VLLMEngine(str(TINY), [0], **LENGTHS | options)


@pytest.mark.parametrize(
    "name", ["quantization", "hf_overrides", "model", "seed", "tensor-parallel-size", "load_format"]
)
def test_vllm_option_that_rlzoo_sets_is_refused(name):
    with pytest.raises(UserError, match=f"engine.options.{name}: rlzoo sets it .* another policy"):
        make(options={name: 1})


@pytest.mark.parametrize("name", ["speculative_config", "spec_method", "spec_model", "spec-tokens"])
def test_speculative_decoding_is_refused_with_its_reason(name):
    with pytest.raises(UserError, match="loses the weights of a draft model"):
        make(options={name: 1})


@pytest.mark.parametrize("dtype, warns", [("auto", False), ("fp8", True), ("fp8_e5m2", True)])
def test_fp8_cache_warns(caplog, dtype, warns):
    make(kv_cache_dtype=dtype)
    assert ("can ruin the responses" in caplog.text) == warns


def test_a_cache_of_a_given_size_needs_no_share_of_the_gpu():
    """vLLM would refuse to start where less than the share is free."""
    engine = make(kv_cache_gb=1.0)
    engine.cuda = True
    assert engine._arguments()["gpu_memory_utilization"] <= 0.01
    assert engine._arguments()["kv_cache_memory_bytes"] == 2**30


def test_options_that_only_change_speed_are_accepted():
    assert make(options={"max_num_batched_tokens": 4096, "block_size": 16})


@pytest.mark.parametrize("size, processes, fits", [(2, 8, True), (3, 8, False), (2, 1, False)])
def test_engines_share_out_the_processes_of_a_machine(size, processes, fits):
    if fits:
        make(tensor_parallel=size, processes=processes)
    else:
        with pytest.raises(
            UserError, match=f"engine.tensor_parallel={size} .*trainer.devices={processes} "
        ):
            make(tensor_parallel=size, processes=processes)


def test_the_command_line_says_the_same(tmp_path):
    message = warm.refused(tmp_path / "one", "engine=vllm", "+engine.options.quantization=fp8")
    assert "engine.options.quantization" in message
    message = warm.refused(tmp_path / "two", "engine=vllm", "engine.tensor_parallel=2")
    assert "engine.tensor_parallel=2" in message and "trainer.devices" in message


@pytest.mark.parametrize("size, fits", [(1, True), (4, True), (3, False), (8, False)])
def test_engines_share_out_the_heads_of_the_model(size, fits):
    if fits:  # the tiny policy has four
        make(tensor_parallel=size, processes=size)
    else:
        with pytest.raises(UserError, match=f"engine.tensor_parallel={size} .*4 attention heads"):
            make(tensor_parallel=size, processes=size)


def test_temperature_beyond_the_limit_of_vllm_is_explained():
    assert make().sampling(SamplingParams(max_response_tokens=8, temperature=2))["temperature"] == 2
    with pytest.raises(UserError, match="temperature=4: vLLM takes at most 2"):
        make().sampling(SamplingParams(max_response_tokens=8, temperature=4))
