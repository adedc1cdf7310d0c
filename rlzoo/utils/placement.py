"""The rank and the precision in which a model computes, with or without a Trainer."""

from typing import NamedTuple, Protocol

from lightning import LightningModule
from lightning.pytorch.plugins import Precision


class Placement(Protocol):
    """The attributes of Lightning's Trainer that forward passes and losses need."""

    @property
    def global_rank(self) -> int: ...

    @property
    def world_size(self) -> int: ...

    @property
    def precision(self) -> str: ...

    @property
    def precision_plugin(self) -> Precision: ...


class WithoutTrainer(NamedTuple):
    """The placement in a plain PyTorch loop: one process, in the dtype of the model's weights."""

    global_rank: int = 0
    world_size: int = 1
    precision: str = "32-true"
    precision_plugin: Precision = Precision()


def placement_of(module: LightningModule) -> Placement:
    return WithoutTrainer() if module._trainer is None else module.trainer
