"""CUDA graphs: a replay repeats the captured kernels on the captured addresses, and no Python."""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

CUDA = torch._C.DispatchKeySet(torch._C.DispatchKey.CUDA)
capturing: list[Graph] = []


class Graph(TorchDispatchMode):
    """`torch.cuda.CUDAGraph`."""

    def __init__(self, *_: Any, **__: Any) -> None:
        super().__init__()
        self.calls: list[tuple] = []

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if operation.namespace == "vllm":  # it is Python, which launches kernels
            with self:
                return operation.redispatch(CUDA, *args, **kwargs or {})
        return self.record(operation, args, kwargs or {})

    def record(self, function: Callable[..., Any], args: tuple, kwargs: dict[str, Any]) -> Any:
        capturing.pop()  # the operations within a kernel are not recorded
        try:
            with _disable_current_modes():
                results = function(*args, **kwargs)
                fixed = tree_map_only(Tensor, Tensor.detach, (args, kwargs, results))
        finally:
            capturing.append(self)
        self.calls.append((function, *fixed))
        return results

    @torch.inference_mode()
    def replay(self) -> None:
        for function, args, kwargs, captured in self.calls:
            results = function(*args, **kwargs)
            for old, new in zip(tree_leaves(captured), tree_leaves(results), strict=True):
                if isinstance(old, Tensor) and old.data_ptr() != new.data_ptr():
                    old.copy_(new)

    def capture_begin(self, *_: Any, **__: Any) -> None:
        capturing.append(self)
        self.__enter__()

    def capture_end(self) -> None:
        self.__exit__(None, None, None)
        capturing.pop()

    def reset(self) -> None:
        self.calls.clear()


@contextmanager
def capture(graph: Graph, *_: Any, **__: Any) -> Iterator[None]:
    """`torch.cuda.graph`."""
    graph.capture_begin()
    try:
        yield
    finally:
        graph.capture_end()


def kernel(function: Callable[..., Any]) -> Callable[..., Any]:
    """Marks a function that stands for one kernel. A graph calls it again at each replay, so it may
    branch on the values of tensors."""

    @functools.wraps(function)
    def launch(*args: Any, **kwargs: Any) -> Any:
        if capturing:
            return capturing[-1].record(function, args, kwargs)
        return function(*args, **kwargs)

    return launch
