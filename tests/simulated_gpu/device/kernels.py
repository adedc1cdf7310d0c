"""Gives each operation a kernel for CUDA: that of the CPU, or a function where a GPU differs."""

from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch
from torch._decomp import decomposition_table
from torch._ops import OpOverload

from tests.simulated_gpu.device import half_precision
from tests.simulated_gpu.device.backend import Rule, backend
from tests.simulated_gpu.device.varlen_attention import varlen_attention, varlen_attention_backward
from tests.simulated_gpu.patches import constant
from tests.simulated_gpu.products import PRODUCTS

aten = torch.ops.aten
STAND_INS = torch.library.Library("simulated_gpu", "FRAGMENT")
IN_BACKEND = {"aten::empty.memory_format", "aten::empty_strided", "aten::zero_"}
# These have one kernel for all devices, which looks at the device.
CHOOSE_BY_DEVICE = {"aten::copy_", "aten::convolution", "aten::convolution_backward"}
RULES = {  # with the operations that follow each, in all their overloads
    Rule.MIXES_DEVICES: {"copy_"},
    Rule.TAKES_CPU_SCALARS: {"where", "fill_", "masked_fill_", "_index_put_impl_", "_fused_adamw_"},
    Rule.INDEXES: {"index", "_index_put_impl_"},
    Rule.WAITS: {  # the CPU needs a value, or the shape of the result
        *("_local_scalar_dense", "equal", "nonzero", "masked_select"),
        *("_unique2", "unique_dim", "unique_consecutive"),
    },
    Rule.ONLY_LAYOUT: {
        *("as_strided", "view", "_reshape_alias", "unfold"),
        *("resize_", "set_", "is_set_to"),
    },
}
DECOMPOSED = (aten._fused_rms_norm.default, aten._fused_rms_norm_backward.default)
FUNCTIONS = {
    **PRODUCTS,
    **{operation: decomposition_table[operation] for operation in DECOMPOSED},
    aten._fused_sdp_choice.default: constant(0),  # the plain implementation
    aten.mm.dtype: half_precision.product,
    aten._softmax.default: half_precision.softmax,
    aten._softmax_backward_data.default: half_precision.softmax_backward,
    aten._log_softmax.default: half_precision.log_softmax,
    aten._log_softmax_backward_data.default: half_precision.log_softmax_backward,
    aten.histc.default: half_precision.histc,
    aten.set_.default: lambda tensor: tensor.set_(),  # which would take a storage of the CPU
}


def register_aten() -> None:
    with_kernel = torch._C._dispatch_get_registrations_for_dispatch_key
    names = {*with_kernel("CPU"), *with_kernel("CUDA")}
    names = {name for name in names if name.startswith("aten::")} | CHOOSE_BY_DEVICE
    for name in names - IN_BACKEND - {operation.name() for operation in FUNCTIONS}:
        stem = name.removeprefix("aten::").partition(".")[0]
        use_cpu_kernel(name, sum(rule for rule, stems in RULES.items() if stem in stems))
    for operation, function in FUNCTIONS.items():
        use_function(operation, function)


def register_varlen_attention(_varlen: ModuleType) -> None:
    use_function(torch.ops.torch_attn._varlen_attn.default, varlen_attention)
    use_function(torch.ops.torch_attn._varlen_attn_backward.default, varlen_attention_backward)


def operation_names(namespace: str) -> list[str]:
    return [x for x in torch._C._dispatch_get_all_op_names() if x.startswith(f"{namespace}::")]


def use_cpu_kernel(name: str, rules: int = 0) -> None:
    backend().register_kernel(name.encode(), name.encode(), rules)


def use_function(operation: OpOverload, function: Callable[..., Any]) -> None:
    """The function gets and returns tensors of the CPU."""
    name = operation.name().partition("::")[2]
    STAND_INS.define(str(operation._schema).partition("::")[2])
    STAND_INS.impl(name, function, "CPU")
    backend().register_kernel(operation.name().encode(), f"{STAND_INS.ns}::{name}".encode(), 0)
