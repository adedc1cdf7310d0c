"""How far changes of rounding move two updates of a tiny model: LoRA, ZeRO-2, two simulated GPUs.

    PYTHONPATH=. python experiments/speed/rounding.py

Each figure is the distance of the adapters' change from that of the run in bfloat16 with
uncompiled kernels, divided by the norm of the latter.
"""

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from rlzoo.models import fast_paths, fused
from rlzoo.models.attention import use_flash_attention
from rlzoo.models.gated_mlp import gated_silu, gated_silu_gradients
from rlzoo.models.lora.adapters import lora_layers
from tests.helpers.forked import free_port
from tests.helpers.torchrun import variables_of_rank
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import short_rows
from tests.strategies import steps

OPTIMIZERS = {
    "SGD at 1": partial(torch.optim.SGD, lr=1.0),
    "SGD at 0.01": partial(torch.optim.SGD, lr=0.01),
    "AdamW at 1e-5": partial(torch.optim.AdamW, lr=1e-5),
}


def in_float32(function: Callable[..., Any], *inputs: Tensor) -> Any:
    result = function(*(x.float() for x in inputs))
    return result.bfloat16() if isinstance(result, Tensor) else [x.bfloat16() for x in result]


@contextmanager
def activation_as_compiled() -> Iterator[None]:
    """Rounds the activation as compiled code does, which computes in float32."""
    forward, backward = (
        partial(in_float32, x.function) for x in (gated_silu, gated_silu_gradients)
    )
    with (
        mock.patch.object(gated_silu, "function", forward),
        mock.patch.object(gated_silu_gradients, "function", backward),
    ):
        yield


def rotation_rounded_once() -> AbstractContextManager[Any]:
    return mock.patch.object(fused, "rotate_bfloat16", partial(in_float32, fused.rotate_bfloat16))


def without_flash_attention() -> AbstractContextManager[Any]:
    def switch_off(model: torch.nn.Module, enabled: bool) -> None:
        use_flash_attention(model, False)

    return mock.patch.object(fast_paths, "use_flash_attention", switch_off)


# The precision of each variant, and the context that changes its rounding.
VARIANTS: dict[str, tuple[str, Callable[[], AbstractContextManager[Any]]]] = {
    "activation as compiled": ("bf16-mixed", activation_as_compiled),
    "rotation rounded once": ("bf16-mixed", rotation_rounded_once),
    "no flash attention": ("bf16-mixed", without_flash_attention),
    "float32": ("32-true", nullcontext),
}


def weight_change(optimizer: Any, precision: str, folder: Path) -> Tensor:
    changes = (("kl_coef", 0.2),)
    case = steps.Case(
        "grpo", 2, changes, lora=True, updates=2, checkpointing=True, precision=precision
    )
    make_algorithm = steps.made

    def with_optimizer(*arguments: Any) -> Any:
        algorithm = make_algorithm(*arguments)
        algorithm.optimizer_factory = optimizer
        return algorithm

    with short_rows(), mock.patch.object(steps, "made", with_optimizer):
        trainer = steps.fit(case, steps.STRATEGIES["zero2"](), 2, folder, "gpu")
    adapters = [
        (layer.lora_B[name].weight.float() @ layer.lora_A[name].weight.float()).flatten()
        for layer in lora_layers(trainer.lightning_module.get_submodule("policy"))
        for name in layer.active_adapters
    ]
    return torch.cat(adapters).detach().cpu()


def compare(rank: int, port: int, folder: Path) -> None:
    os.environ |= variables_of_rank(rank, port)
    for name, optimizer in OPTIMIZERS.items():
        train = partial(weight_change, optimizer, folder=folder / str(rank))
        expected = train("bf16-mixed")
        for variant, (precision, context) in VARIANTS.items():
            with context():
                distance = (train(precision) - expected).norm() / expected.norm()
            if rank == 0:
                print(f"{name}, {variant}: {distance:.1%}", flush=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        run_on_simulated_gpu(compare, free_port(), Path(directory), ranks=2)
