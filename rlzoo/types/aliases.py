"""Type aliases for arguments that several packages take."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedModel

# Names the parameters over which GVM takes its gradient norm; see conf/sampler/gvm.yaml.
NormOf = Literal["head", "embed_tokens", "lm_head", "last_layer", "full"]
PolicyFactory = Callable[[], "PreTrainedModel"]
OptimizerFactory = Callable[[Iterable[dict[str, Any]]], "torch.optim.Optimizer"]
SchedulerFactory = Callable[["torch.optim.Optimizer"], Any]  # builds a learning-rate schedule

# The return type of a hook that subclasses may override. A `super()` call is typed as T, while
# `Any` lets an override return any other type that `PolicyAlgorithm` accepts.
type Overridable[T] = T | Any
