"""Gives a CUDA operation the values of a function in PyTorch.

The real operation runs first, with its checks and its allocations, but its kernels do nothing. The
function then gets the same memory as tensors of the CPU.
"""

import functools
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor
from torch._ops import OpOverload
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.cuda_wheels.values.driver import dry_launches, enqueue, is_dry, is_lazy, log


def serve(
    name: str, function: Callable[..., Any], *, is_costly: bool = False, by_name: bool = False
) -> None:
    """Registers the function for the operation, whose name is such as `aten::mm.dtype`.

    Args:
        function: gets all arguments of the operation. It writes into them, or returns the first
            results.
        is_costly: it is skipped while vLLM profiles and warms up. Its results must not be indices.
        by_name: it gets the arguments as keywords.
    """
    operation = find_operation(name)
    real_kernel = torch.library.get_kernel(operation, "CUDA").call_boxed

    def kernel(dispatch_keys, *args, **kwargs):
        with dry_launches():
            results = real_kernel(dispatch_keys, *args, **kwargs)
        arguments = named_arguments(operation, args, kwargs)
        give_values(name, function if by_name else in_order, arguments, results, is_costly)
        return without_undefined(results)

    def in_order(**arguments):
        return function(*arguments.values())

    replace_kernel(operation, kernel)


def give_values(
    name: str,
    function: Callable[..., Any],
    arguments: dict[str, Any],
    results: Any,
    is_costly: bool,
) -> None:
    """Calls the function with the arguments as keywords, and copies its values into the results."""
    if is_dry() or (is_costly and is_lazy()):
        return
    log("used", name)
    arguments, results = on_host((arguments, results))

    def compute() -> None:
        with plain_pytorch():
            fill(results, function(**arguments))

    enqueue(compute)


def refuse(name: str, reason: str) -> None:
    """Makes an operation raise an error."""

    def kernel(*_args, **_kwargs):
        log("error", f"{name}: {reason}")
        raise RuntimeError(f"{name}: {reason}")

    replace_kernel(find_operation(name), kernel)


def find_operation(name: str) -> OpOverload:
    namespace, _, rest = name.partition("::")
    stem, _, overload = rest.partition(".")
    overloads = getattr(getattr(torch.ops, namespace), stem)
    return getattr(overloads, overload or "default")


@functools.cache
def library(namespace: str) -> torch.library.Library:
    """A library's kernels stay registered for as long as it lives."""
    return torch.library.Library(namespace, "IMPL")


def replace_kernel(operation: OpOverload, kernel: Callable[..., Any]) -> None:
    with warnings.catch_warnings(action="ignore"):
        library(operation.namespace).impl(
            operation, kernel, "CUDA", with_keyset=True, allow_override=True
        )


def named_arguments(operation: OpOverload, args: tuple, kwargs: dict[str, Any]) -> dict[str, Any]:
    """Returns all arguments in the order of the schema, with the defaults of those left out."""
    defaults = {argument.name: argument.default_value for argument in operation._schema.arguments}
    return defaults | dict(zip(defaults, args, strict=False)) | kwargs


def on_host(value: Any) -> Any:
    """Replaces each tensor with one of the CPU at the same address, which owns no memory."""
    with plain_pytorch():
        return tree_map_only(Tensor, torch.ops.standin.on_host, value)


@contextmanager
def plain_pytorch() -> Iterator[None]:
    """Context without the caller's modes, such as autocast or a default device."""
    with (
        torch._C.DisableTorchFunction(),
        _disable_current_modes(),
        torch.inference_mode(),
        torch.autocast("cpu", enabled=False),
    ):
        yield


def fill(results: Any, values: Any) -> None:
    """Copies the values into the first results. The others become NaN, so that a use shows."""
    if values is None:  # The function has written into its arguments.
        return
    for result, value in zip_longest(tree_leaves(results), tree_leaves(values)):
        if not isinstance(result, Tensor):
            continue
        if value is not None:
            result.copy_(value.reshape(result.shape))
        elif result.is_floating_point():
            result.fill_(torch.nan)


def without_undefined(results: Any) -> Any:
    """A kernel in Python cannot return undefined tensors in a list, so they become empty ones."""
    if not isinstance(results, list):
        return results
    return [results[0].new_empty(0) if x is None else x for x in results]
