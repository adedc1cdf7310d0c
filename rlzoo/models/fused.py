"""Fused versions of transformers' layers, which are faster because they move less GPU memory.

Under autocast, hidden states are float32 and matrix products are half precision. With weights in
bfloat16, as under ZeRO, FSDP or `model.dtype=bfloat16`, hidden states are bfloat16 too. Llama's
code, which most families have copied, launches many kernels to normalize, cast and rotate the
hidden states. The functions here launch few, and give the same results up to rounding.
"""

import inspect
import sys
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers.models.llama import modeling_llama as llama

from rlzoo.models.vocabulary import full_precision, product_dtype

JOINT_INPUTS = (("q_proj", "k_proj", "v_proj"), ("gate_proj", "up_proj"))


def code_of(function: Any) -> Any:
    """Returns a function's bytecode in a comparable form; None for a non-Python function.

    Docstrings and the names of local variables are left out.
    """
    # The `kernels` package wraps functions in an `nn.Module`, so the function is unwrapped first.
    while isinstance(function, nn.Module):
        function = inspect.getclosurevars(type(function).forward).nonlocals.get("func")
    code = getattr(function, "__code__", None)
    if code is None:
        return None
    constants = [x for x in code.co_consts if not isinstance(x, str)]
    return code.co_code, code.co_names, constants


NORM = code_of(llama.LlamaRMSNorm.forward)
ROTARY = {name: code_of(getattr(llama, name)) for name in ("apply_rotary_pos_emb", "rotate_half")}


def has_code(function: Any, code: Any) -> bool:
    """Returns whether a function's bytecode equals `code`, a result of `code_of`."""
    return code is not None and code_of(function) == code


def fuse_layers(model: nn.Module) -> None:
    """Replaces a model's norms, casts and rotary embeddings with fused versions.

    The model may be sharded. Layers whose code differs from Llama's are left alone, and so are
    linear layers with adapters. The rotary embedding is a function in the family's Python module,
    so it changes for all models of that family.
    """
    for module in model.modules():
        if has_code(module.forward, NORM):
            module.forward = partial(rms_norm, module)
        for names in JOINT_INPUTS:
            is_plain = all(type(getattr(module, name, None)) is nn.Linear for name in names)
            if is_plain and cast_input not in module._forward_pre_hooks.values():
                module.register_forward_pre_hook(cast_input, with_kwargs=True)
    for family in families_of(model):
        if all(has_code(getattr(family, name, None), code) for name, code in ROTARY.items()):
            owner, name = place_of_function(family, "apply_rotary_pos_emb")
            if not is_partial_of(original := getattr(owner, name), rotary):
                setattr(owner, name, partial(rotary, original))


def unfuse_layers(model: nn.Module) -> None:
    """Undoes `fuse_layers`."""
    for module in model.modules():
        if is_partial_of(module.forward, rms_norm):
            # Deleting the instance attribute restores the class's method.
            del module.forward
        for key, hook in list(module._forward_pre_hooks.items()):
            if hook is cast_input:
                del module._forward_pre_hooks[key]
                del module._forward_pre_hooks_with_kwargs[key]
    for family in families_of(model):
        owner, name = place_of_function(family, "apply_rotary_pos_emb")
        if is_partial_of(getattr(owner, name, None), rotary):
            setattr(owner, name, getattr(owner, name).args[0])


def use_bfloat16_norms(model: nn.Module, enabled: bool) -> None:
    """Sets whether `fuse_layers` also fuses the norms of a model whose weights are bfloat16.

    By default it does. `fuse_layers` may be called before or after this function.
    """
    for module in model.modules():
        if hasattr(module, "variance_epsilon"):
            vars(module)["fuses_bfloat16"] = enabled


def place_of_function(family: Any, name: str) -> tuple[Any, str]:
    """Returns (object, attribute name) for patching a function in a model family's Python module.

    If the package `kernels` has wrapped the function in a module, that module's `forward` is
    patched. The module itself must stay in place, because pickled models refer to it.
    """
    function = getattr(family, name, None)
    if isinstance(function, nn.Module):
        return function, "forward"
    return family, name


def families_of(model: nn.Module) -> set[Any]:
    """Returns the Python modules that define a model's layers."""
    return {sys.modules.get(type(module).__module__) for module in model.modules()}


def is_partial_of(candidate: Any, function: Any) -> bool:
    return isinstance(candidate, partial) and candidate.func is function


def rms_norm(norm: Any, hidden: Tensor) -> Tensor:
    """Computes an RMS norm's `forward`, with a fused kernel if the dtypes allow it.

    In bfloat16 that kernel is used only on a GPU. It rounds once, while Llama's code rounds before
    and after multiplying by the weight.
    """
    if not has_norm_kernel(norm, hidden):
        result: Tensor = type(norm).forward(norm, hidden)
        return result
    # Autocast is disabled because it would convert input and weight to float32.
    with full_precision(hidden):
        return F.rms_norm(hidden, hidden.shape[-1:], norm.weight, norm.variance_epsilon)


def has_norm_kernel(norm: Any, hidden: Tensor) -> bool:
    if hidden.dtype != norm.weight.dtype:
        return False
    if hidden.dtype == torch.bfloat16:
        return hidden.is_cuda and getattr(norm, "fuses_bfloat16", True)
    return hidden.dtype == torch.float32


def cast_input(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Casts the input that several linear layers share, so that it is cast only once.

    This is a forward pre-hook. Autocast would repeat the cast in every layer.
    """
    first = [x.to(product_dtype(x)) for x in args[:1]]
    named = {name: x.to(product_dtype(x)) for name, x in kwargs.items() if name == "hidden_states"}
    return (*first, *args[1:]), kwargs | named


def rotary(
    original: Any, q: Tensor, k: Tensor, cos: Tensor, sin: Tensor, unsqueeze_dim: int = 1
) -> Any:
    """Replaces `apply_rotary_pos_emb`; under autocast, rounds only the final result.

    That result has the dtype in which attention computes.

    In bfloat16 the results must be exactly those of the original, because inference engines and
    other models in the process share this function. In that dtype, most of the time is saved in the
    backward pass.
    """
    is_bfloat16 = q.dtype == k.dtype == cos.dtype == torch.bfloat16
    has_gradient = q.requires_grad or k.requires_grad
    if product_dtype(cos) == cos.dtype and not (is_bfloat16 and has_gradient):
        return original(q, k, cos, sin, unsqueeze_dim)
    cos, sin = (x.unsqueeze(unsqueeze_dim) for x in (cos, sin))
    return [Rotation.apply(x, cos, sin) for x in (q, k)]  # type: ignore[no-untyped-call]


class Rotation(torch.autograd.Function):
    """Applies rotary embeddings with autograd. The backward pass is the opposite rotation."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        ctx.save_for_backward(cos, sin)
        ctx.dtype = x.dtype
        return rotate(x, cos, sin, product_dtype(x))

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        cos, sin = ctx.saved_tensors
        return rotate(gradient, cos, -sin, ctx.dtype), None, None


def rotate(x: Tensor, cos: Tensor, sin: Tensor, dtype: torch.dtype) -> Tensor:
    """Rotates each pair (x[i], x[i + D/2]) of a [..., D] tensor, computing in `cos.dtype`.

    Args:
        cos, sin: [..., D] cosines and sines of the angles; the two halves of each are equal.
    """
    if x.dtype == cos.dtype == dtype == torch.bfloat16:
        return rotate_bfloat16(x, cos, sin)
    result = torch.empty_like(x, dtype=dtype)
    one, other = x.chunk(2, -1)
    cos, _ = cos.chunk(2, -1)
    sin, _ = sin.chunk(2, -1)
    first, second = result.chunk(2, -1)
    torch.addcmul(one * cos, other, sin, value=-1, out=first)
    torch.addcmul(other * cos, one, sin, out=second)
    return result


def rotate_bfloat16(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Applies rotary embeddings in bfloat16, with the same rounding as Llama's code.

    This is `rotate` with each product rounded, and then their sum.
    """
    half = x.shape[-1] // 2
    result = x * cos
    crossed = x * sin
    result[..., :half].sub_(crossed[..., half:])
    result[..., half:].add_(crossed[..., :half])
    return result
