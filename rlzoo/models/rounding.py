"""The rule for "equal up to rounding", which all checks of log-probs and gradients share.

A GPU chooses the order of a sum by the shape of a product, so two sound passes differ. How much
depends on model, number format, device and strategy. So it is measured: the trusted pass is
repeated with a rounding error in each input embedding, after which every layer rounds differently.
"""

import logging
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.gather import has_shards
from rlzoo.models.vocabulary import product_dtype
from rlzoo.utils.ranks import all_gather, world

log = logging.getLogger(__name__)

# Relative error of a product in each format. In float32 it is that of the long sums.
EPSILON = {"float32": 2**-18, "tf32": 2**-10, "float16": 2**-10, "bfloat16": 2**-7}
ROUNDING_FACTOR = 3.0  # a difference may be so many times the measured one
MAX_MEASUREMENTS = 3

# Differences that need no measurement, in nats or as a share of a gradient.
SAME_KERNELS = 1e-4
OTHER_KERNELS = 1e-3
# The same for an engine, whose kernels the trainer cannot run. Formats of 8 bits count as bfloat16.
ENGINE_KERNELS = {"float32": OTHER_KERNELS, "tf32": 0.0125, "float16": 0.0125, "bfloat16": 0.1}

CHECKS_VARIABLE = "RLZOO_CHECKS"


@dataclass(eq=False)
class Tolerance:
    """How far results may be from those of a model's trusted pass.

    Args:
        floor: the least limit.
        formats: if the results are an engine's, the number formats of engine and trainer.
    """

    model: PreTrainedModel
    floor: float = SAME_KERNELS
    formats: Collection[str] = ()

    def __post_init__(self) -> None:
        self.formats = [name if name in EPSILON else "bfloat16" for name in self.formats]
        self.measurements: list[NDArray[np.float64]] = []

    def limit(self, difference: ArrayLike, repeat: Callable[[], ArrayLike]) -> NDArray[np.float64]:
        """The limit for a difference, in its shape. Collective if the model is sharded.

        Rounding is measured only as long as the difference is over the limit. So close results
        cost no pass, and one measurement that is small by chance fails no check.

        Args:
            difference: a number, or one for each quantity.
            repeat: repeats the trusted pass, and returns its difference from the first time. It is
                not stored, since a reference cycle would keep its tensors on the GPU.
        """
        floor = max([self.floor, *(ENGINE_KERNELS[name] for name in self.formats)])
        limit = np.full(np.shape(difference), floor)
        for count in range(1, MAX_MEASUREMENTS + 1):
            if not self.on_any_shard(bool(np.greater(difference, limit).any())):
                break
            if len(self.measurements) < count:
                with rounding_errors(self.model, self.formats, seed=count):
                    self.measurements.append(np.nan_to_num(repeat(), posinf=0.0))
            rounding = np.mean(self.measurements[:count], axis=0)
            limit = np.maximum(limit, ROUNDING_FACTOR * rounding)
        return limit

    def on_any_shard(self, condition: bool) -> bool:
        """Whether a condition holds on any of the ranks that have to make a pass together."""
        if has_shards(self.model):
            return any(all_gather(condition))
        return condition


def fail_check(message: str, error: type[Exception] = UserError) -> None:
    """Raises the error of a check that has no plainer path, or warns if the user has asked for it.

    The setting is an environment variable since it has to reach every place that loads a model:
    teachers, evaluations, the processes of engines, and a user's own code.
    """
    mode = os.environ.get(CHECKS_VARIABLE) or "stop"
    if mode not in ("stop", "warn"):
        raise UserError(f"{CHECKS_VARIABLE}={mode} must be stop or warn. A check failed: {message}")
    if mode == "stop":
        raise error(
            f"{message} To go on with a warning, set the environment variable"
            f" {CHECKS_VARIABLE}=warn."
        )
    if world()[0] == 0:
        log.warning("%s Going on, since %s=warn.", message, CHECKS_VARIABLE)


def typical_error(model: nn.Module, errors: Tensor) -> Tensor:
    """[] mean of the errors of [n] tokens. With experts it is the median, since rounding may route
    a token to another expert."""
    has_experts = any("expert" in name for name, _ in model.named_modules())
    return errors.median() if has_experts else errors.mean()


def number_format(model: nn.Module) -> str:
    """The coarsest format of a model's matrix products, in the current context of autocast."""
    weight = next(model.parameters())
    backend = torch.backends.cuda if weight.is_cuda else torch.backends.mkldnn
    of_float32 = backend.matmul.fp32_precision.replace("bf16", "bfloat16")
    return coarsest_format(product_dtype(weight), weight.dtype, of_float32)


def coarsest_format(*formats: torch.dtype | str) -> str:
    """The name of the format with the largest `EPSILON`; float32 if none has one."""
    names = [str(name).removeprefix("torch.") for name in formats]
    return max(["float32", *names], key=lambda name: EPSILON.get(name, 0.0))


@contextmanager
def rounding_errors(model: PreTrainedModel, formats: Collection[str], seed: int) -> Iterator[None]:
    """Context in which a model rounds differently, and at least as coarsely as some formats."""

    def perturb(values: Tensor) -> Tensor:
        # Autocast and the dtype in which FSDP gathers weights show only during the pass.
        epsilon = EPSILON[coarsest_format(number_format(model), values.dtype, *formats)]
        errors = epsilon * uniform(values.shape, seed).to(values.device)
        return (values * (1 + errors)).to(values.dtype)

    coarsest = coarsest_format(*formats)
    with ExitStack() as stack:
        if coarsest in ("float16", "bfloat16") and coarsest != number_format(model):
            device = next(model.parameters()).device
            stack.enter_context(torch.autocast(device.type, getattr(torch, coarsest)))
        stack.enter_context(changed_output(model.get_input_embeddings(), perturb))
        if formats:  # large logits would round as before, but not as in an engine of another format
            stack.enter_context(changed_output(model.get_output_embeddings(), perturb))
        yield


@contextmanager
def changed_output(module: nn.Module, change: Callable[[Tensor], Tensor]) -> Iterator[None]:
    """Context in which the output of a module passes through a function."""

    def hook(module: nn.Module, arguments: Any, output: Tensor) -> Tensor:
        return change(output)

    with module.register_forward_hook(hook):
        yield


def same_random_state(device: torch.device) -> AbstractContextManager[None]:
    """Context that restores the random state, so that the next pass has the same dropout."""
    return torch.random.fork_rng([device] if device.type == "cuda" else [])


def uniform(shape: tuple[int, ...], seed: int = 0) -> Tensor:
    """Random numbers between -1/2 and 1/2 on the CPU, the same for each seed."""
    generator = torch.Generator().manual_seed(seed)
    return torch.rand(shape, generator=generator, dtype=torch.float32, device="cpu") - 0.5
