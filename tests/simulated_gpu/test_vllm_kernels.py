"""Asks vLLM's own code which kernels it takes under rlzoo's defaults, without the CUDA toolkit.

The simulation's choices of kernels are removed. FlashInfer is a stand-in that can be imported, as
the real one can on a machine without nvcc.
"""

import itertools
import os
import sys
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from rlzoo.engines.vllm import engine as engine_module
from rlzoo.engines.vllm.base import import_vllm
from tests.simulated_gpu import patches, run_on_simulated_gpu

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.vllm]

CAPABILITIES = {"A100": (8, 0), "H100": (9, 0), "B200": (10, 0)}
FLASHINFER_MODULES = ("", ".decode", ".prefill", ".utils", ".comm", ".comm.mnnvl")


def test_no_default_kernel_is_compiled_by_nvcc(tmp_path):
    run_on_simulated_gpu(check_kernels, tmp_path)


def check_kernels(folder):
    vllm = import_without_toolkit(folder)
    without_rlzoo = set(attention_backends("B200").values())
    assert {"FlashInferBackend", "TrtllmRaggedPrefillBackend"} <= without_rlzoo
    start = record_start(vllm, folder)
    assert "OMP_NUM_THREADS" not in start.variables
    assert os.environ["OMP_NUM_THREADS"] == "8"
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    for gpu in CAPABILITIES:
        backends = attention_backends(gpu)
        reductions = all_reduces(gpu)
        print(f"vLLM {vllm.__version__}, {gpu}: {reductions}; {backends}")
        assert not any("FlashInfer" in name or "Trtllm" in name for name in backends.values())
        assert reductions == ["use_custom_allreduce", "use_torch_symm_mem"]
        assert not fuses_all_reduce(vllm, gpu, start.arguments)
    assert fuses_all_reduce(vllm, "H100", start.arguments | {"compilation_config": {}})
    os.environ["VLLM_ALLREDUCE_USE_FLASHINFER"] = "1"
    record_start(vllm, folder)
    assert "use_flashinfer_allreduce" in all_reduces("H100")


def import_without_toolkit(folder):
    del patches.PATCHES["vllm.engine.arg_utils"]
    for name in patches.WITHOUT_KERNELS:
        del os.environ[name]
    os.environ["CUDA_HOME"] = str(folder)
    for suffix in FLASHINFER_MODULES:
        name = f"flashinfer{suffix}"
        sys.modules[name] = mock.MagicMock(__spec__=ModuleSpec(name, None))
    vllm = import_vllm(folder / "vllm.log")
    from vllm.utils import flashinfer

    flashinfer.has_nvidia_artifactory = patches.constant(True)  # It would make a request.
    assert not flashinfer.has_flashinfer()
    return vllm


def record_start(vllm, folder):
    """Returns what an engine passes to vLLM, after Lightning has set the number of threads."""
    engine_module.USER_SETS_THREADS = False
    os.environ["OMP_NUM_THREADS"] = "8"
    sizes = {"max_prompt_tokens": 8, "max_response_tokens": 8, "tensor_parallel": 2}
    engine = engine_module.VLLMEngine("tiny", [0], sleep_level=0, log_file=folder / "log", **sizes)

    def record(**arguments):
        return SimpleNamespace(arguments=arguments, variables=dict(os.environ))

    with mock.patch.dict(vars(vllm), LLM=record):
        engine.wake()
    return engine._llm


def platform_of(gpu):
    from vllm.platforms import current_platform
    from vllm.platforms.interface import DeviceCapability

    capability = DeviceCapability(*CAPABILITIES[gpu])
    type(current_platform).get_device_capability = patches.constant(capability)
    return current_platform


def attention_backends(gpu):
    from vllm.config import VllmConfig, set_current_vllm_config
    from vllm.v1.attention.backends.mla.prefill.base import MLADimensions
    from vllm.v1.attention.backends.mla.prefill.selector import MLAPrefillSelectorConfig
    from vllm.v1.attention.selector import AttentionSelectorConfig

    platform = platform_of(gpu)
    usual = AttentionSelectorConfig(128, torch.bfloat16, "auto", None)
    layers = {
        f"heads of {size}, cache {cache}": usual._replace(head_size=size, kv_cache_dtype=cache)
        for size, cache in itertools.product((64, 128, 256), ("auto", "fp8"))
    }
    layers["sinks"] = usual._replace(has_sink=True)
    layers["images"] = usual._replace(use_mm_prefix=True)
    layers["latent"] = usual._replace(use_mla=True, head_size=576)
    with set_current_vllm_config(VllmConfig()):
        paths = {name: platform.get_attn_backend_cls(None, x, 16) for name, x in layers.items()}
        sizes = MLADimensions(qk_nope_head_dim=192, qk_rope_head_dim=64, v_head_dim=256)
        glm = MLAPrefillSelectorConfig(torch.bfloat16, sizes)
        paths["latent prompts"] = platform.get_mla_prefill_backend_cls(glm).__name__
    return {name: path.rpartition(".")[2] for name, path in paths.items()}


def all_reduces(gpu):
    """Returns the all-reduces that vLLM's communicator enables besides NCCL's."""
    from vllm.distributed.device_communicators import cuda_communicator, symm_mem

    platform_of(gpu)
    with mock.patch.object(symm_mem, "SymmMemCommunicator"):
        communicator = cuda_communicator.CudaCommunicator(dist.group.WORLD, unique_name="tp:0")
    return sorted(name for name, x in vars(communicator).items() if name.startswith("use_") and x)


def fuses_all_reduce(vllm, gpu, arguments):
    """vLLM turns the fusion on if it finds any nvcc, even one that is too old."""
    platform_of(gpu)
    with (
        mock.patch("vllm.utils.flashinfer.has_flashinfer", return_value=True),
        # The module with the table of sizes looks up compiled kernels when it is imported.
        mock.patch("vllm.config.PassConfig.flashinfer_max_size", return_value=2**20),
    ):
        config = vllm.EngineArgs(**arguments | {"device_ids": None}).create_engine_config()
    assert config.additional_config["gdn_prefill_backend"] == "triton"
    return config.compilation_config.pass_config.fuse_allreduce_rms
