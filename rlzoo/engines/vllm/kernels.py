"""Keeps vLLM from choosing kernels that need the CUDA toolkit. A user's own choice stays.

FlashInfer, which vLLM installs, compiles a kernel with nvcc and ninja when it is first called. That
takes minutes, and fails without a recent toolkit.
"""

import functools
import json
import os
from collections.abc import Mapping
from typing import Any

from rlzoo.utils.private_names import set_private

DEFAULT_VARIABLES = {
    # vLLM's own all-reduce, PyTorch's symmetric memory and NCCL remain. All are precompiled.
    "VLLM_ALLREDUCE_USE_FLASHINFER": "0",
    # FlashInfer's sampler serves no request that has a seed, and every response has one.
    "VLLM_USE_FLASHINFER_SAMPLER": "0",
}
# With these variables, a user chooses AMD's kernels for experts.
EXPERT_VARIABLES = ("VLLM_ROCM_USE_AITER", "VLLM_ROCM_USE_AITER_MOE")


def kernel_variables() -> dict[str, str]:
    """Returns the environment variables that choose vLLM's kernels."""
    return {name: os.environ.get(name) or value for name, value in DEFAULT_VARIABLES.items()}


def with_kernel_defaults(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Adds the choice of kernels to the arguments of a vLLM engine on a GPU."""
    result = dict(arguments)
    # Triton's kernel takes every activation that FlashInfer's do, and dense models ignore the
    # choice. It refuses some quantized experts, but rlzoo's engines hold none.
    if not chooses_expert_kernel(result):
        result["moe_backend"] = "triton"
    # This kernel reads the prompts in gated delta networks, such as Qwen3.5.
    if "gdn_prefill_backend" not in (result.get("additional_config") or {}):
        result.setdefault("gdn_prefill_backend", "triton")
    if result["tensor_parallel_size"] > 1:
        result["compilation_config"] = without_fused_all_reduce(result.get("compilation_config"))
    return result


def chooses_expert_kernel(arguments: Mapping[str, Any]) -> bool:
    """Returns whether vLLM's arguments or variables hold a user's choice of the experts' kernel.

    An `all2all_backend` counts as a choice, since some work only with kernels of their own.
    """
    config = arguments.get("kernel_config") or {}
    if isinstance(config, str):
        config = json.loads(config)
    if isinstance(config, Mapping):
        is_in_config = "moe_backend" in config
    else:
        is_in_config = config.moe_backend != "auto"
    is_option = any(arguments.get(name) for name in ("moe_backend", "all2all_backend"))
    return is_in_config or is_option or any(os.environ.get(name) for name in EXPERT_VARIABLES)


def compilation_settings(config: Any) -> Any:
    """Converts vLLM's `compilation_config` to a mapping, unless it is an instance of its class."""
    if config is None:
        return {}
    if isinstance(config, str):
        config = json.loads(config)
    return {"mode": config} if isinstance(config, int) else config


def without_fused_all_reduce(config: Any) -> Any:
    """Turns off FlashInfer's fusion of all-reduce and norm, unless `config` sets it.

    Args:
        config: vLLM's `compilation_config`. An instance of vLLM's class is returned unchanged.
    """
    config = compilation_settings(config)
    if not isinstance(config, Mapping):
        return config
    passes = {"fuse_allreduce_rms": False, **(config.get("pass_config") or {})}
    return {**config, "pass_config": passes}


@functools.cache
def prefer_precompiled_attention() -> None:
    """Makes FlashInfer's attention vLLM's last choice, unless `vllm download-kernels` has run.

    vLLM prefers it on a B200, and for an fp8 cache on an A100, even without a compiler. Naming one
    other backend would not do, since each supports only some dtypes, head sizes and masks.

    Call it in the process of a vLLM worker, before that builds its model.
    """
    from vllm.platforms import current_platform
    from vllm.utils.flashinfer import has_flashinfer, has_flashinfer_cubin

    if not current_platform.is_cuda() or has_flashinfer_cubin():
        return
    from vllm.platforms import cuda
    from vllm.v1.attention.backends.mla.prefill.trtllm_ragged import TrtllmRaggedPrefillBackend

    priorities = cuda._get_backend_priorities

    def flashinfer_last(*args: Any, **kwargs: Any) -> list[Any]:
        backends = priorities(*args, **kwargs)
        return sorted(backends, key=lambda backend: "FLASHINFER" in backend.name)

    set_private(cuda, "_get_backend_priorities", flashinfer_last, "vLLM")
    # Latent attention reads prompts with a kernel from another list. vLLM would take this one for
    # GLM on a B200 as soon as FlashInfer can be imported.
    set_private(TrtllmRaggedPrefillBackend, "is_available", staticmethod(has_flashinfer), "vLLM")
