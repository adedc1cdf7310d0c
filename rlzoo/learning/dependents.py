"""Tracks which tensors are computed from a given tensor, even if that tensor has no gradient."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

# These functions return floats without reading the values of their argument.
SHAPE_ONLY = {
    *(torch.zeros_like, torch.ones_like, torch.full_like, torch.empty_like),
    *(torch.rand_like, torch.randn_like),
    *(Tensor.new_zeros, Tensor.new_ones, Tensor.new_full, Tensor.new_empty, Tensor.new_tensor),
}
# These functions return floats but pass no gradient to their argument.
WITHOUT_GRADIENT = {
    *(torch.detach, Tensor.detach, Tensor.data.__get__),  # type: ignore[attr-defined]
    *SHAPE_ONLY,
}
# These methods read only the dtype, device or shape of their argument.
CONVERSIONS = {Tensor.to, Tensor.type_as, Tensor.expand_as, Tensor.view_as, Tensor.reshape_as}
TO_PYTHON = {Tensor.numpy, Tensor.__array__, Tensor.tolist}
# The names of the functions that multiply or divide their arguments, without underscores.
PRODUCTS = {"mul", "multiply", "div", "divide", "rdiv", "matmul", "dot", "einsum"}


class Dependents(TorchFunctionMode):
    """A context that records the tensors computed from `source` by differentiable operations.

    It changes no tensor. `source.requires_grad_()` would let autograd find them, but would break
    code that takes the source for a constant, such as `source.numpy()` or a running mean. Code
    under `torch.compile` is not recorded. Nor is a product with a trainable tensor, where the
    source serves as a constant weight.
    """

    def __init__(self, source: Tensor) -> None:
        super().__init__()
        # Holding a reference to each tensor prevents Python from reusing its id.
        self.tensors = {id(source): source}

    def __contains__(self, tensor: Tensor) -> bool:
        return id(tensor) in self.tensors

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if not self.follows(func, args):
            return result
        inputs = args[0] if func in CONVERSIONS else [*args, *kwargs.values()]
        if any(tensor in self for tensor in float_tensors(inputs)):
            outputs = args[0] if func is Tensor.__setitem__ else result
            self.tensors |= {id(tensor): tensor for tensor in float_tensors(outputs)}
        return result

    def follows(self, func: Callable[..., Any], args: Sequence[Any]) -> bool:
        """Returns whether to track the outputs of this torch call as depending on its inputs."""
        if torch.compiler.is_compiling():
            return False
        if getattr(func, "__name__", "").strip("_") in PRODUCTS:
            factors = [x for x in float_tensors(args) if x not in self]
            if any(factor.requires_grad for factor in factors):
                return False
        return torch.is_grad_enabled() and func not in WITHOUT_GRADIENT


class Influenced(Dependents):
    """A context that records the float tensors whose values depend on a source tensor.

    Unlike `Dependents`, it follows values through `detach` and `no_grad`.
    """

    # Becomes False once tracking may have missed a tensor, as after a conversion to NumPy or under
    # `torch.compile`.
    is_complete = True

    def follows(self, func: Callable[..., Any], args: Sequence[Any]) -> bool:
        if torch.compiler.is_compiling() or (func in TO_PYTHON and args[0] in self):
            self.is_complete = False
            return False
        return func not in SHAPE_ONLY

    def excludes(self, tensor: Tensor) -> bool:
        """Returns True if `tensor` certainly does not depend on the tracked source tensor."""
        return self.is_complete and tensor not in self


def float_tensors(value: Any) -> Iterator[Tensor]:
    """Yields the floating-point tensors in a value, including those in nested lists and tuples."""
    if isinstance(value, list | tuple):
        for item in value:
            yield from float_tensors(item)
    elif isinstance(value, Tensor) and value.is_floating_point():
        yield value
