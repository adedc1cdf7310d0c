"""Values for vLLM's precompiled kernels. Most functions are those of the simulated GPU."""

import functools
from types import ModuleType

from torch import Tensor
from torch.nn.functional import gelu, silu

from tests.cuda_wheels.values.aten import rms_norm
from tests.cuda_wheels.values.driver import FOLDER, driver, lazy_values
from tests.cuda_wheels.values.recurrent import prepare_delta_rule
from tests.cuda_wheels.values.serving import give_values, serve
from tests.simulated_gpu.engine import attention, kernels
from tests.simulated_gpu.patches import constant

# vLLM does not read what the model computes in these methods of its worker.
DUMMY_PASSES = ("determine_available_memory", "compile_or_warm_up_model")
# The names of the Triton kernels that are skipped there begin so.
COSTLY_KERNELS = (
    "triton_",  # all of Inductor
    "fused_moe_kernel",
    "kernel_unified_attention",
    *("_levels_kernel", "_filter_kernel"),  # top-k and top-p
)


def serve_layers(_extension: ModuleType) -> None:
    functions = {
        "_C::rms_norm": norm,
        "_C::fused_add_rms_norm": add_and_norm,
        "_C::rotary_embedding": kernels.rotate,
        "_C::vocab_parallel_embedding": kernels.embed_shard,
        "_C::silu_and_mul": functools.partial(kernels.gated, silu),
        "_C::gelu_tanh_and_mul": functools.partial(kernels.gated, tanh_gelu),
        "_C::swigluoai_and_mul": kernels.clamped_swiglu,
        "_C_cache_ops::reshape_and_cache_flash": attention.write_cache,
    }
    for name, function in functions.items():
        serve(name, function, is_costly=True)
    serve("_C::gdn_prefill_conv", prepare_delta_rule, is_costly=True, by_name=True)


def serve_experts(_extension: ModuleType) -> None:
    serve("_moe_C::topk_softmax", kernels.route_by_softmax)
    serve("_moe_C::moe_align_block_size", kernels.group_by_expert)
    serve("_moe_C::moe_sum", kernels.sum_experts, is_costly=True)


def serve_attention(_interface: ModuleType) -> None:
    for name in ("_vllm_fa2_C::varlen_fwd", "_vllm_fa3_C::fwd"):
        serve(name, flash_attention, is_costly=True, by_name=True)


def serve_flash_attention_4(interface: ModuleType) -> None:
    """FlashAttention 4 is no operation of PyTorch, but Python that compiles its kernels."""
    # For fake tensors, it checks its arguments and compiles, but launches nothing.
    interface.is_fake_mode = constant(True)
    real_forward = interface._flash_attn_fwd

    @functools.wraps(real_forward)
    def forward(q, k, v, **options):
        results = real_forward(q, k, v, **options)
        if not options.get("compile_only"):
            arguments = {"q": q, "k": k, "v": v, **options}
            give_values("FlashAttention 4", flash_attention_4, arguments, results, is_costly=True)
        return results

    interface._flash_attn_fwd = forward


def norm(out: Tensor, x: Tensor, weight: Tensor | None, eps: float, *_) -> None:
    normed, _ = rms_norm(x, None, weight, eps)
    out.copy_(normed)


def add_and_norm(x: Tensor, residual: Tensor, weight: Tensor | None, eps: float, *_) -> None:
    norm(x, residual.add_(x), weight, eps)


def tanh_gelu(x: Tensor) -> Tensor:
    return gelu(x, approximate="tanh")


def flash_attention(
    q, k, v, out, cu_seqlens_q, is_causal, window_size_left, window_size_right, **options
) -> Tensor:
    """FlashAttention 2 and 3, with the names of their schemas."""
    if "page_table" in options:
        options["block_table"] = options.pop("page_table")
    if out is None:
        out = q.new_empty(*q.shape[:2], v.shape[-1])
    window = (window_size_left, window_size_right)
    attention.attend(q, k, v, cu_seqlens_q, out, causal=is_causal, window_size=window, **options)
    return out


def flash_attention_4(*, causal, window_size_left, learnable_sink, mask_mod, **arguments) -> Tensor:
    assert mask_mod is None, "the stand-in's attention has no custom masks"
    left = -1 if window_size_left is None else window_size_left
    return flash_attention(
        is_causal=causal, window_size_left=left, s_aux=learnable_sink, **arguments
    )


def choose_runtime(wrapper: ModuleType) -> None:
    """vLLM takes the first CUDA runtime in the process, where a library also loads NVIDIA's."""
    wrapper.find_loaded_library = lambda _: str(FOLDER / "libcudart.so.13")


def skip_dummy_values(worker: ModuleType) -> None:
    for prefix in COSTLY_KERNELS:
        driver.standin_skip_when_lazy(prefix.encode())
    for name in DUMMY_PASSES:
        setattr(worker.Worker, name, lazy_values()(getattr(worker.Worker, name)))
