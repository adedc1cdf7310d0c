"""Detaches a model from the DeepSpeed engines of earlier runs, so that it can train again.

Each `fit`, `validate` and `test` builds a new engine. The hooks of the earlier ones stay on the
model, where they would gather its weights and take its gradients a second time.
"""

from typing import Any
from weakref import WeakSet

from torch import nn

from rlzoo.strategies.zero3_hooks import remove_backward_functions

# The engines whose hooks may still be on a model. A later run may have a different strategy object.
_attached: WeakSet[Any] = WeakSet()


def track_engine(engine: Any) -> None:
    _attached.add(engine)


def detach_engines(model: nn.Module) -> None:
    """Removes the hooks of all earlier engines from a model. All ranks must call it."""
    for engine in [x for x in _attached if x.module is model]:
        _attached.remove(engine)
        if engine.zero_optimization_partition_weights():
            engine.empty_partition_cache()
            remove_backward_functions(model)
        engine.destroy()
