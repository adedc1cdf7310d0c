"""vLLM's own check that each captured response has a block for its recurrent state."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.vllm.cache import (
    CHECK,
    DECODE_SIZES,
    batches_within_cache,
    limit_captured_batches,
)
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.errors import UserError
from rlzoo.models.policy import load_policy
from rlzoo_bench.families._vllm_models import save_model
from tests.engines.gpu_engines import INSPECTION

pytestmark = [pytest.mark.slow, pytest.mark.vllm, pytest.mark.usefixtures("frozen_imports")]

SIZES = [1, 2, 4, *range(8, 513, 8)]  # of vLLM's CUDA graphs


def gpu_config():
    from vllm.config import CompilationConfig, CUDAGraphMode

    return CompilationConfig(
        cudagraph_mode=CUDAGraphMode.FULL_DECODE_ONLY,
        cudagraph_capture_sizes=[*SIZES],
        max_cudagraph_capture_size=SIZES[-1],
    )


def check(config, num_blocks, is_hybrid=True, **arguments):
    """As the model runners of a GPU call it."""
    from vllm.v1 import kv_cache_interface as caches
    from vllm.v1.attention.backend import AttentionCGSupport

    spec = caches.FullAttentionSpec(block_size=16, num_kv_heads=1, head_size=8, dtype=torch.half)
    if is_hybrid:
        spec = caches.MambaSpec(block_size=16, shapes=((4,),), dtypes=(torch.half,))
    cache = caches.KVCacheConfig(num_blocks, [], [caches.KVCacheGroupSpec(["layer"], spec)])
    support = AttentionCGSupport.ALWAYS
    getattr(config, CHECK)(support, None, 1, kv_cache_config=cache, max_num_reqs=512, **arguments)


@pytest.mark.parametrize("is_v2", [False, True])
@pytest.mark.parametrize("num_blocks", [3, 100, 235, 511])
def test_graphs_shrink_to_the_blocks(num_blocks, is_v2):
    config = gpu_config()
    limits = []
    with batches_within_cache(limits.append):
        check(config, num_blocks, use_v2_model_runner=is_v2)
    assert limits == [num_blocks] and config.cudagraph_mode.has_full_cudagraphs()
    assert config.cudagraph_capture_sizes == [size for size in SIZES if size <= num_blocks]
    assert config.max_cudagraph_capture_size == config.cudagraph_capture_sizes[-1]
    with pytest.raises(ValueError, match="max_num_seqs"):
        check(gpu_config(), num_blocks, use_v2_model_runner=is_v2)


@pytest.mark.parametrize(
    "case", [{"num_blocks": 512}, {"is_hybrid": False}, {"is_profiling": True}], ids=str
)
def test_graphs_stay_if_the_blocks_are_no_limit(case):
    config = gpu_config()
    with batches_within_cache(pytest.fail):
        check(config, **{"num_blocks": 100} | case)
    assert config.cudagraph_capture_sizes == SIZES


def test_prefill_graphs_stay_where_vllm_lists_them_apart():
    config = SimpleNamespace(cudagraph_capture_sizes=[*SIZES], **{DECODE_SIZES: [*SIZES]})
    limit_captured_batches(config, 10)
    assert vars(config) == {"cudagraph_capture_sizes": SIZES, DECODE_SIZES: [1, 2, 4, 8]}


def test_engine_follows_its_cache_unless_the_user_has_set_the_limit(tmp_path, monkeypatch):
    """A CPU captures no graphs, so its runner makes the check with the settings of a GPU too."""
    from vllm.v1.attention.backend import AttentionCGSupport
    from vllm.v1.worker.gpu_model_runner import GPUModelRunner

    original = GPUModelRunner._check_and_update_cudagraph_mode

    def check_twice(runner, *args, **kwargs):
        sizes = {"kv_cache_config": runner.kv_cache_config, "max_num_reqs": runner.max_num_reqs}
        getattr(gpu_config(), CHECK)(AttentionCGSupport.ALWAYS, None, **sizes)
        original(runner, *args, **kwargs)

    monkeypatch.setattr(GPUModelRunner, "_check_and_update_cudagraph_mode", check_twice)
    # vLLM would start a process for a model class that it has not met on this machine.
    monkeypatch.setattr(INSPECTION, lambda function: function())
    path = save_model("falcon_h1", tmp_path / "model")

    def make_engine(**settings):
        lengths = {"max_prompt_tokens": 8, "max_response_tokens": 8}
        cache = {"kv_cache_gb": 0.05, "options": {"num_gpu_blocks_override": 12}}
        return VLLMEngine(path, [0], log_file=tmp_path / "log", **lengths, **cache, **settings)

    with closing(make_engine()) as engine:
        engine.wake()
        assert engine.max_num_seqs == 12
        engine.load_weights(load_policy(path).named_parameters(), 0)
        (responses,) = engine.generate([Request((5, 6), (*range(20),))], SamplingParams(1.0, 2), 0)
        assert len(responses) == 20
    with closing(make_engine(max_num_seqs=13)) as engine:
        with pytest.raises(UserError, match="max_num_seqs to at most 12"):
            engine.wake()
