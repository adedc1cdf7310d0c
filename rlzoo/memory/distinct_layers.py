"""Speeds up measuring activation memory by running only one model layer of each kind.

The result is extrapolated to the other layers.
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from typing import Any

from torch import nn
from transformers import PreTrainedModel

from rlzoo.utils.empty_tensors import ByteCounter


class DistinctLayers:
    """Divides a model's layers into those that run and those that are skipped as duplicates.

    The first and the last layer always run, because their inputs and outputs live longer than those
    of the others. Of the layers between them, the last one of each kind runs.

    Args:
        adapted: the modules that will get an adapter.

    Attributes:
        twins: maps the index of each skipped layer to the index of an equal layer that runs.
    """

    def __init__(self, model: PreTrainedModel, adapted: set[nn.Module]) -> None:
        self.name, self.layers = layer_stack(model)
        types = getattr(model.config.get_text_config(), "layer_types", None) or ()
        inner = range(1, len(self.layers) - 1)
        # Layers before the first LoRA adapter store no activations, so they do not count as
        # duplicates of the later layers.
        first = next((i for i, x in enumerate(self.layers) if adapted & {*x.modules()}), -1)
        kinds = {
            i: (i > first, *types[i : i + 1], layer_kind(self.layers[i], adapted)) for i in inner
        }
        last = {kind: i for i, kind in kinds.items()}
        self.twins = {i: last[kind] for i, kind in kinds.items() if i != last[kind]}
        # For each call of a layer: its index, and the bytes allocated before the call.
        self.starts: list[tuple[int, int]] = []
        self.output: Any = None  # the output of the last layer that ran

    def skips(self, name: str) -> bool:
        """Returns whether the module with this name is part of a skipped layer."""
        return name.startswith(tuple(f"{self.name}.{i}." for i in self.twins))

    def skip_repeated(self) -> None:
        """Skips each duplicate layer by making it return the previous layer's output."""
        for i in self.twins:
            self.layers[i].forward = lambda *_, **__: self.output
            # The skipped layer is put in evaluation mode, so that gradient checkpointing does not
            # apply to it.
            self.layers[i].eval()

    @contextmanager
    def count(self, counter: ByteCounter) -> Iterator[None]:
        """A context manager that records the allocated bytes before each layer's forward pass."""

        def before(index: int, *_: Any) -> None:
            self.starts.append((index, counter.allocated))

        def after(layer: nn.Module, inputs: Any, output: Any) -> None:
            self.output = output

        self.starts = []
        with ExitStack() as stack:
            stack.callback(setattr, self, "output", None)
            for i, layer in enumerate(self.layers):
                stack.enter_context(layer.register_forward_pre_hook(partial(before, i)))
                stack.enter_context(layer.register_forward_hook(after))
            yield

    def skipped_bytes(self) -> int:
        """Returns the bytes that the skipped layers would have added in the last forward pass."""
        added: Counter[int] = Counter()
        for (index, start), (_, end) in pairwise(self.starts):
            added[index] += end - start
        return sum(added[twin] - added[i] for i, twin in self.twins.items())


def layer_stack(model: PreTrainedModel) -> tuple[str, nn.ModuleList]:
    """Returns the name and the ModuleList of a model's decoder layers.

    Both are empty if the layers cannot be identified.
    """
    count = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    decoder = set(model.get_decoder().modules())
    lists = [(name, x) for name, x in model.named_modules() if isinstance(x, nn.ModuleList)]
    stacks = [(name, x) for name, x in lists if len(x) == count and x in decoder]
    outermost = [(name, x) for name, x in stacks if not name.startswith(f"{stacks[0][0]}.")]
    return outermost[0] if len(outermost) == 1 else ("", nn.ModuleList())


def layer_kind(layer: nn.Module, adapted: set[nn.Module]) -> Hashable:
    """Returns a key that is equal for layers with the same modules, shapes and options.

    A sliding window is an example of such an option.
    """
    modules = tuple((type(x), x in adapted, *options_of(x)) for x in layer.modules())
    return modules, tuple(weight.shape for weight in layer.parameters())


def options_of(module: nn.Module) -> Iterator[tuple[str, Any]]:
    for name, value in vars(module).items():
        is_index = type(value) is int and ("layer" in name or name.endswith(("idx", "_id")))
        if isinstance(value, int | str | None) and not is_index:
            yield name, value
