"""Compiles functions of plain tensors for a GPU, where each then passes over memory once.

The compiler sees no module, hook, weight or autograd graph, so sharding, adapters and gradient
checkpointing do not concern it. The same functions run uncompiled on a CPU, and after a failure of
the compiler. The memory estimate counts them uncompiled, so such a failure only costs time.

A kernel's code depends neither on timing nor on the sizes of its first arguments. A resumed run,
which begins with other microbatches, therefore adds its sums in the same order.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from rlzoo.errors import first_line, is_out_of_memory

log = logging.getLogger(__name__)


INDUCTOR_OPTIONS = {
    # Heuristics choose the sizes of blocks. Otherwise the fastest of several would be taken.
    "deterministic": True,
    "triton.autotune_pointwise": False,
    # Otherwise each rank starts up to 32 processes, for a handful of kernels.
    "compile_threads": 1,
}
# A function is compiled once for each combination of dtypes, options and fixed sizes. A process
# that trains several models can exceed PyTorch's default of 8.
MAX_VERSIONS = 64


@dataclass
class Compiler:
    """Whether this process compiles its kernels. All of its models share them."""

    is_on: bool = False
    has_failed: bool = False

    @property
    def is_available(self) -> bool:
        """False after a failure, or if `TORCH_COMPILE_DISABLE=1` turns PyTorch's compiler off."""
        return not (self.has_failed or torch._dynamo.config.disable)

    def compiles_for(self, device: torch.device) -> bool:
        return self.is_on and not self.has_failed and device.type == "cuda"

    def give_up(self, error: Exception) -> None:
        self.has_failed = True
        # Every rank warns for itself, since the compiler may fail on a single machine.
        log.warning(
            'Disabled the fast path "compiled kernels" because torch.compile raised %s: %s.'
            " Training will continue without it, but will be slower.",
            type(error).__name__,
            first_line(error)[:300],
        )


compiler = Compiler()


class Kernel[**P, T]:
    """A function that runs compiled if `compiler` is on. It has no gradient.

    Its arguments are positional, and the first one is a tensor or a named tuple that begins with
    one. When compiled, it gets tensors in place of floats. It must then leave its arguments
    unchanged, since it is called again if the compiler fails.

    Args:
        typical_sizes: for the leading dimensions of all tensors, which may have any size. The
            compiler tunes its code for these sizes. Further dimensions are fixed.
    """

    def __init__(self, function: Callable[P, T], typical_sizes: tuple[int, ...]) -> None:
        self.function = function
        self.typical_sizes = typical_sizes

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        first: Any = args[0]
        device = (first[0] if isinstance(first, tuple) else first).device
        # Within a user's `torch.compile`, the function becomes a part of that graph.
        if not torch.compiler.is_compiling() and compiler.compiles_for(device):
            try:
                return self.run_compiled(device, args, kwargs)
            except Exception as error:  # A compiler may raise any exception.
                if is_out_of_memory(error):
                    raise
                compiler.give_up(error)
        return self.function(*args, **kwargs)

    @cached_property
    def compiled(self) -> Callable[..., T]:
        compiled: Callable[..., T] = torch.compile(  # type: ignore[call-overload, unused-ignore]
            self.function,
            fullgraph=True,
            dynamic=False,
            options=dict(INDUCTOR_OPTIONS),
            recompile_limit=MAX_VERSIONS,
        )
        return compiled

    def run_compiled(
        self, device: torch.device, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> T:
        # Each state of autograd and autocast would get a version of its own.
        with torch.no_grad(), torch.autocast(device.type, enabled=False, cache_enabled=False):
            return self.compiled(*(self.generalize(x, device) for x in args), **kwargs)

    def generalize(self, argument: Any, device: torch.device) -> Any:
        """Returns an argument in a form for which one compiled version serves all calls."""
        if isinstance(argument, tuple):
            return type(argument)(*(self.generalize(x, device) for x in argument))
        if isinstance(argument, float):
            return torch.full((), argument, dtype=torch.float32, device=device)
        if not isinstance(argument, Tensor):
            return argument
        if argument.ndim == 1:
            # Vectors are often slices or broadcasts. The copy has a fixed stride and alignment.
            tensor = argument.clone(memory_format=torch.contiguous_format)
        else:
            tensor = argument.detach().contiguous()
        # The compiler never reads an "unbacked" size. It would specialize a merely dynamic one if
        # that is 1, and tune its code for the first value.
        for dim, size in enumerate(self.typical_sizes[: tensor.ndim]):
            torch._dynamo.decorators.mark_unbacked(tensor, dim, size, shape_id=f"dim{dim}")
        return tensor


def kernel[**P, T](*typical_sizes: int) -> Callable[[Callable[P, T]], Kernel[P, T]]:
    """Returns a decorator that makes a function a `Kernel`."""
    return partial(Kernel, typical_sizes=typical_sizes)
