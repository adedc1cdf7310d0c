"""Which servers a run uses, and how its own share the GPUs of a machine with the trainer."""

import os
from collections.abc import Collection
from typing import NamedTuple

from rlzoo.errors import UserError
from rlzoo.utils.targets import Node, ancestors

OF_OWN_SERVERS = ("tensor_parallel", "dtype", "options")  # settings that say how a server starts

SERVER_SHARE = 0.92  # of a server's GPU; a weight sync needs the rest


class ServerSplit(NamedTuple):
    """The servers that rlzoo starts on this machine."""

    num_servers: int
    tensor_parallel: int = 1  # GPUs of each

    @property
    def num_gpus(self) -> int:
        return self.num_servers * self.tensor_parallel

    def check(self, trainer_gpus: int, num_nodes: int = 1) -> None:
        """Raises a UserError if the servers have no room beside a trainer with so many GPUs."""
        check_one_machine(self, num_nodes)
        num_visible = len(visible_gpus())
        if 0 < num_visible < trainer_gpus + self.num_gpus:
            beside = f" beside the {trainer_gpus} of trainer.devices" if trainer_gpus else ""
            raise UserError(
                f"engine.servers={self.num_servers} with engine.tensor_parallel="
                f"{self.tensor_parallel} needs {self.num_gpus} GPUs{beside}, but this process sees"
                f" {num_visible} in all. Lower these settings, or set engine=vllm, which shares"
                " the trainer's GPUs."
            )

    def assign_gpus(self, taken: Collection[int] = ()) -> list[list[str]]:
        """The `visible_gpus` of each server; none on a machine without GPUs.

        Args:
            taken: the trainer's GPUs, as PyTorch counts them.
        """
        self.check(len(taken))
        free = [gpu for index, gpu in enumerate(visible_gpus()) if index not in taken]
        size = self.tensor_parallel
        return [free[start : start + size] for start in range(0, self.num_gpus, size)]


def visible_gpus() -> list[str]:
    """This process's GPUs as CUDA_VISIBLE_DEVICES names them: by number or by UUID."""
    import torch

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if names := os.environ.get("CUDA_VISIBLE_DEVICES"):
        return [name.strip() for name in names.split(",")][:count]
    return [str(index) for index in range(count)]


def uses_servers(engine: Node | None) -> bool:
    """Whether these are the settings of `engine=vllm_server`, or of a subclass."""
    if not engine or "addresses" not in engine:
        return False
    return "VLLMServerEngine" in ancestors(engine["_target_"])


def configured_split(engine: Node | None) -> ServerSplit | None:
    """The run's own servers by the settings of its engine; None if it has none."""
    if engine is None or not uses_servers(engine) or not engine.get("servers"):
        return None
    return ServerSplit(engine["servers"], engine.get("tensor_parallel") or 1)


def check_one_machine(split: ServerSplit, num_nodes: int) -> None:
    if num_nodes > 1:
        raise UserError(
            f"engine.servers={split.num_servers} is for one machine, but trainer.num_nodes="
            f"{num_nodes}. Start the servers with `rlzoo serve`, and set engine.addresses instead."
        )


def check_server_choice(engine: Node) -> None:
    """Raises a UserError unless the settings have either servers to start, or addresses."""
    servers = engine.get("servers")
    if servers and engine["addresses"]:
        raise UserError(
            f"engine.servers={servers} starts the run's own servers, and engine.addresses="
            f"{engine['addresses']} names others. Remove one of the two."
        )
    if servers:
        return
    for name in OF_OWN_SERVERS:
        if engine.get(name):
            raise UserError(
                f"engine.{name}={engine[name]} is for servers that rlzoo starts. Set"
                " engine.servers, or with engine.addresses, give it to `rlzoo serve` alone."
            )
    if not engine["addresses"]:
        raise UserError(
            "engine=vllm_server needs servers. Set engine.servers=1 to start one with the run, or"
            " engine.addresses=[http://localhost:8000] for those of `rlzoo serve`."
        )
