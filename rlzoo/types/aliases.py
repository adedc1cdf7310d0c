"""Types of arguments that several packages take."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedModel

# Parameters of a gradient norm: conf/sampler/gvm.yaml explains them.
NormOf = Literal["head", "embed_tokens", "lm_head", "last_layer", "full"]
PolicyFactory = Callable[[], "PreTrainedModel"]
OptimizerFactory = Callable[[Iterable[dict[str, Any]]], "torch.optim.Optimizer"]
SchedulerFactory = Callable[["torch.optim.Optimizer"], Any]  # builds a learning-rate schedule

T = TypeVar("T")
# A hook returns T here, which callers of `super()` may rely on. A type checker lets an override
# return the other types that `PolicyAlgorithm` allows.
Overridable: TypeAlias = T | Any
