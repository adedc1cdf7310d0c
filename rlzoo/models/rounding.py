"""Defines when two passes through a model give results that are "equal up to rounding".

A GPU chooses the order of summation by the shape of a matrix product, so two correct passes differ.
How much depends on the model, number format, device and strategy, so it is measured. The trusted
pass is repeated with a rounding error added to each input embedding, which makes every layer round
differently.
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

# The relative error of a matrix product in each format. For float32 it is the error that
# accumulates in long sums.
EPSILON = {"float32": 2**-18, "tf32": 2**-10, "float16": 2**-10, "bfloat16": 2**-7}
# A difference between two results is accepted if it is at most this many times the measured
# rounding error.
ROUNDING_FACTOR = 3.0
MAX_MEASUREMENTS = 3

# Two results may differ by this much without a measurement of the rounding error. `SAME_KERNELS`
# applies if both were computed with the same kernels, and `OTHER_KERNELS` if not. Log-prob
# differences are in nats; gradient differences are relative.
SAME_KERNELS = 1e-4
OTHER_KERNELS = 1e-3
# The trainer's and the inference engine's log-probs may differ by this much without a measurement
# of the rounding error. The trainer cannot run the engine's kernels. The keys are number formats;
# 8-bit formats count as bfloat16.
ENGINE_KERNELS = {"float32": OTHER_KERNELS, "tf32": 0.0125, "float16": 0.0125, "bfloat16": 0.1}
# The trainer's and the engine's log-probs may differ by this much if the KV cache is quantized,
# which the trainer's passes cannot imitate. Rounding keys and values to float8 changes the
# log-probs of GPT-2 and SmolLM2-135M by 0.04 to 0.10 nats in e4m3, and by up to 0.13 in e5m2.
QUANTIZED_CACHE = 0.4

CHECKS_VARIABLE = "RLZOO_CHECKS"


@dataclass(eq=False)
class Tolerance:
    """Decides how far a result may differ from a known-correct forward pass due to rounding.

    Args:
        floor: differences up to this size are always accepted.
        formats: for results of an inference engine, the number formats of engine and trainer.
    """

    model: PreTrainedModel
    floor: float = SAME_KERNELS
    formats: Collection[str] = ()

    def __post_init__(self) -> None:
        self.formats = [name if name in EPSILON else "bfloat16" for name in self.formats]
        self.measurements: list[NDArray[np.float64]] = []

    def limit(self, difference: ArrayLike, repeat: Callable[[], ArrayLike]) -> NDArray[np.float64]:
        """Returns the largest difference between two results that rounding can explain.

        The result has the shape of `difference`.

        Rounding is measured again only while the difference exceeds the limit. So close results
        cost no extra pass, and a single measurement that is small by chance does not fail a check.
        All ranks must call this method if the model is sharded.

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
        """Returns whether a condition holds on any of the ranks that shard the model.

        For an unsharded model, only this rank counts.
        """
        if has_shards(self.model):
            return any(all_gather(condition))
        return condition


def fail_check(message: str, error: type[Exception] = UserError) -> None:
    """Raises an error for a failed check, or only warns if `RLZOO_CHECKS=warn`.

    It is for checks that have no fallback.

    The setting is an environment variable since it has to reach every place that loads a model:
    teachers, evaluations, the processes of engines, and a user's own code.
    """
    mode = os.environ.get(CHECKS_VARIABLE) or "stop"
    if mode not in ("stop", "warn"):
        raise UserError(f"{CHECKS_VARIABLE}={mode} must be stop or warn. A check failed: {message}")
    if mode == "stop":
        raise error(
            f"{message} To turn this error into a warning, set the environment variable"
            f" {CHECKS_VARIABLE}=warn."
        )
    if world()[0] == 0:
        log.warning("%s Going on, since %s=warn.", message, CHECKS_VARIABLE)


def typical_error(model: nn.Module, errors: Tensor) -> Tensor:
    """Returns the mean of [n] per-token errors, or their median for a mixture of experts.

    In such a model, rounding may route a token to another expert, which gives an outlier.
    """
    has_experts = any("expert" in name for name, _ in model.named_modules())
    return errors.median() if has_experts else errors.mean()


def number_format(model: nn.Module) -> str:
    """Returns the least precise number format that a model's matrix products use.

    The current autocast setting is taken into account.
    """
    weight = next(model.parameters())
    backend = torch.backends.cuda if weight.is_cuda else torch.backends.mkldnn
    of_float32 = backend.matmul.fp32_precision.replace("bf16", "bfloat16")
    return coarsest_format(product_dtype(weight), weight.dtype, of_float32)


def coarsest_format(*formats: torch.dtype | str) -> str:
    """Returns the least precise of the given number formats, or float32 if none is known.

    Precision is judged by `EPSILON`.
    """
    names = [str(name).removeprefix("torch.") for name in formats]
    return max(["float32", *names], key=lambda name: EPSILON.get(name, 0.0))


@contextmanager
def rounding_errors(model: PreTrainedModel, formats: Collection[str], seed: int) -> Iterator[None]:
    """Temporarily adds noise to a model's activations, to simulate rounding errors.

    The noise is at least as large as the rounding errors of the number formats in `formats`.
    """

    def perturb(values: Tensor) -> Tensor:
        # `epsilon` is looked up during the forward pass, because autocast and the dtype of FSDP's
        # gathered weights are only visible then.
        epsilon = EPSILON[coarsest_format(number_format(model), values.dtype, *formats)]
        errors = epsilon * uniform(values.shape, seed).to(values.device)
        return (values * (1 + errors)).to(values.dtype)

    coarsest = coarsest_format(*formats)
    with ExitStack() as stack:
        if coarsest in ("float16", "bfloat16") and coarsest != number_format(model):
            device = next(model.parameters()).device
            stack.enter_context(torch.autocast(device.type, getattr(torch, coarsest)))
        stack.enter_context(changed_output(model.get_input_embeddings(), perturb))
        # For comparisons with an inference engine, the logits get noise too. With noise only in the
        # embeddings, large logits would round to the same values as without noise. In an engine
        # with another dtype, they round to different values.
        if formats:
            stack.enter_context(changed_output(model.get_output_embeddings(), perturb))
        yield


@contextmanager
def changed_output(module: nn.Module, change: Callable[[Tensor], Tensor]) -> Iterator[None]:
    """Applies `change` to a module's output inside the context."""

    def hook(module: nn.Module, arguments: Any, output: Tensor) -> Tensor:
        return change(output)

    with module.register_forward_hook(hook):
        yield


def same_random_state(device: torch.device) -> AbstractContextManager[None]:
    """Returns a context that restores the random state, so the next pass has the same dropout."""
    return torch.random.fork_rng([device] if device.type == "cuda" else [])


def uniform(shape: tuple[int, ...], seed: int = 0) -> Tensor:
    """Returns random numbers between -1/2 and 1/2 on the CPU, determined by the seed."""
    generator = torch.Generator().manual_seed(seed)
    return torch.rand(shape, generator=generator, dtype=torch.float32, device="cpu") - 0.5
