"""Operations that PyTorch has for GPUs alone: mixture-of-experts models call them in float16."""

from typing import Any

import torch
from torch import Tensor

aten = torch.ops.aten


def softmax(x: Tensor, dim: int, half_to_float: bool) -> Tensor:
    """`aten::_softmax`; a GPU can return float32 for half precision."""
    result: Tensor = aten._softmax.default(x.float() if half_to_float else x, dim, False)
    return result


def softmax_backward(grad: Tensor, output: Tensor, dim: int, input_dtype: torch.dtype) -> Tensor:
    """`aten::_softmax_backward_data`."""
    result: Tensor = aten._softmax_backward_data.default(grad, output, dim, grad.dtype)
    return result.to(input_dtype)


def histc(x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """`aten::histc`; a GPU counts integers too."""
    result: Tensor = aten.histc.default(x.float(), *args, **kwargs)
    return result.to(x.dtype)


def log_softmax(x: Tensor, dim: int, half_to_float: bool) -> Tensor:
    """`aten::_log_softmax`."""
    return aten._log_softmax.default(x.float() if half_to_float else x, dim, False)


def log_softmax_backward(grad: Tensor, output: Tensor, dim: int, dtype: torch.dtype) -> Tensor:
    """`aten::_log_softmax_backward_data`."""
    return aten._log_softmax_backward_data.default(grad, output, dim, grad.dtype).to(dtype)


def product(left: Tensor, right: Tensor, out_dtype: torch.dtype) -> Tensor:
    """`aten::mm` with `out_dtype`."""
    return left.to(out_dtype) @ right.to(out_dtype)
