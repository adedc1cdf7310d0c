"""Turns the simulation on. Each library is patched when it is imported, so a process that needs
no PyTorch, such as a verifier, imports none."""

import functools
import gc
import os
import pkgutil
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

NUM_GPUS = 2
ROOT = Path(__file__).parents[2]
STARTUP = Path(__file__).with_name("startup")
TRITON = Path(sys.prefix, "triton")  # in site-packages, the tests of CPUs would import it too
PATCHES = {  # a module, and the function of this package that gets it
    "torch": "device.cuda:add_gpus",
    "torch.nn.attention.varlen": "device.kernels:register_varlen_attention",
    "torch._dynamo": "device.libraries:switch_dynamo",
    "bitsandbytes.cuda_specs": "device.libraries:hide_cuda_from_bitsandbytes",
    "bitsandbytes": "device.libraries:register_bitsandbytes",
    "deepspeed": "device.libraries:choose_cuda_accelerator",
    "triton.runtime.interpreter": "engine.interpreter:adapt_interpreter",
    "triton.runtime.autotuner": "engine.interpreter:skip_autotuning",
    "vllm.triton_utils.importing": "engine.interpreter:allow_triton",
    "vllm.platforms": "engine.cuda_platform:choose_cuda",
    "vllm.engine.arg_utils": "engine.cuda_platform:turn_off_compilers",
    "vllm.v1.worker.gpu_worker": "engine.cuda_platform:skip_warmup",
    "vllm.model_executor.models.registry": "engine.cuda_platform:inspect_in_process",
    "vllm.v1.worker.gpu.sample.logprob": "engine.shortcuts:score_in_pytorch",
    "vllm.v1.worker.gpu.sample.gumbel": "engine.shortcuts:sample_in_pytorch",
    "vllm.model_executor.layers.fusion.mm_input_norm": "engine.shortcuts:normalize_in_pytorch",
    "vllm.model_executor.layers.mamba.gdn.qwen_gdn_linear_attn": "engine.shortcuts:recur_in_torch",
    "vllm.model_executor.models.qwen3_next": "engine.shortcuts:gate_in_pytorch",
    "vllm.v1.sample.ops.topk_topp_sampler": "engine.shortcuts:truncate_in_pytorch",
    "vllm.v1.sample.ops.topk_topp_triton": "engine.kernels:filter_in_pytorch",
    "vllm.model_executor.layers.rotary_embedding.common": "engine.kernels:rotate_in_pytorch",
    "vllm.vllm_flash_attn.flash_attn_interface": "engine.attention:replace_flash_attention",
    "vllm.v1.attention.backends.flash_attn": "engine.attention:allow_float32",
    "vllm.distributed.device_communicators.cuda_wrapper": "engine.bindings:replace_cuda_runtime",
    "vllm.distributed.device_communicators.pynccl_wrapper": "engine.bindings:replace_nccl",
}
# README.md says what a real machine needs in place of each patch and variable.
VARIABLES = {
    "TRITON_INTERPRET": "1",
    "GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
}
# These variables turn off precompiled kernels that have no stand-in.
WITHOUT_KERNELS = {
    "VLLM_USE_FUSED_MOE_GROUPED_TOPK": "0",
    "VLLM_ALLREDUCE_USE_SYMM_MEM": "0",
}


@functools.cache
def enable() -> None:
    """Gives this process and its children the GPUs of CUDA_VISIBLE_DEVICES, by default two."""
    if "vllm" in sys.modules:
        raise RuntimeError("vLLM has chosen the CPU. Import it in the function that has the GPUs.")
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", gpu_names(NUM_GPUS))
    for name, value in (VARIABLES | WITHOUT_KERNELS).items():
        os.environ.setdefault(name, value)
    folders = [str(STARTUP), *os.environ.get("PYTHONPATH", "").split(os.pathsep), str(ROOT)]
    os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, folders)))
    sys.path.append(str(TRITON))
    forget_triton()
    gc.set_threshold(20_000)  # as in forked processes: imports make millions of objects
    if folder := os.environ.get("SIMULATED_GPU_LINES"):
        from tests.simulated_gpu.line_records import record_lines

        os.environ["SIMULATED_GPU_LINES"] = os.path.abspath(folder)  # children change directory
        record_lines(Path(folder).absolute())
    imported = [name for name in PATCHES if name in sys.modules]
    finder = PatchingFinder(__package__, PATCHES)
    sys.meta_path.insert(0, finder)
    for name in imported:
        finder.patch(name)


def forget_triton() -> None:
    """Makes the next import of Triton run again, so that its own functions are interpreted too.

    PyPI's build of torch installs Triton and imports it, so a forked process may already have it.
    Its compiled extension cannot be loaded twice.
    """
    for name in [*sys.modules]:
        if name.partition(".")[0] == "triton" and not name.startswith("triton._C"):
            del sys.modules[name]


def gpu_names(count: int) -> str:
    return ",".join(map(str, range(count)))


class PatchingFinder:
    """Patches a module before its importer can take names from it.

    Args:
        patches: the name of each module, with that of the function in `package` that gets it.
    """

    def __init__(self, package: str, patches: dict[str, str]) -> None:
        self.package = package
        self.patches = patches

    def patch(self, name: str) -> None:
        pkgutil.resolve_name(f"{self.package}.{self.patches[name]}")(sys.modules[name])

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in self.patches or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            self.patch(name)

        spec.loader.exec_module = execute_and_patch
        return spec


def constant(result: Any = None) -> Callable[..., Any]:
    """A function that takes any arguments."""
    return lambda *_, **__: result
