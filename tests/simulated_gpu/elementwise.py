"""Counts the bytes that elementwise kernels read and write in a training pass."""

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

# Products and attention; operations that move a few of their elements, or none, as views do.
LEFT_OUT = ("mm", "varlen", "embedding", "index", "gather", "scatter", "empty", "_unsafe_view")


class ByteCounter(TorchDispatchMode):
    """Context that counts the bytes of its operations."""

    num_bytes = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        outputs = operation(*args, **kwargs)
        if not operation.is_view and not any(name in str(operation) for name in LEFT_OUT):
            inputs = [x for name, x in kwargs.items() if name != "out"]
            moved = tree_leaves([args, inputs, outputs])
            self.num_bytes += sum(x.nbytes for x in moved if isinstance(x, Tensor))
        return outputs
