"""Checks that all nodes would resume the same checkpoint, before Lightning connects them.

A node that cannot read its checkpoint, or finds that its run has ended, never starts the Trainer.
Without this check, the other nodes would wait for it there.
"""

import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from omegaconf import DictConfig

from rlzoo.launch.run_dir import locate_checkpoint
from rlzoo.models.checkpoint_agreement import require_same_checkpoint
from rlzoo.utils.cluster import cluster_plugins, launchers_rank
from rlzoo.utils.ranks import all_gather, world

# Numbers the exchanges between machines, so that each uses new keys in torchrun's key-value store.
# That store outlives a run.
_exchanges = itertools.count()


class StoreExchange:
    """Exchanges strings between machines before the process group exists, via a TCPStore.

    The store has the address that the process group will use.
    """

    def __init__(self, index: int, size: int, seconds: float) -> None:
        self.index = index
        self.size = size
        environment = cluster_plugins()[0]
        has_agent_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        # TCPStore is public, but type checkers miss it because it is not in `__all__`.
        self.store: Any = dist.TCPStore(  # type: ignore[attr-defined]
            environment.main_address,
            environment.main_port,
            is_master=index == 0 and not has_agent_store,
            timeout=timedelta(seconds=seconds),
            wait_for_workers=False,
            # The process group will open its own store on the same port.
            multi_tenant=True,
        )

    def gather(self, text: str) -> list[str]:
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        prefix = f"rlzoo/checkpoint/{attempt}/{next(_exchanges)}"
        keys = [f"{prefix}/{index}" for index in range(self.size)]
        self.store.set(keys[self.index], text)
        texts = [value.decode() for value in self.store.multi_get(keys)]
        # Wait until all machines have read the exchanged strings. The first machine hosts the
        # store, so the store shuts down when that machine exits.
        with suppress(dist.DistNetworkError):
            self.store.set(f"{keys[self.index]}/read", "")
            self.store.wait([f"{key}/read" for key in keys])
        return texts


@contextmanager
def same_checkpoint_on_all_nodes(cfg: DictConfig) -> Iterator[None]:
    """Raises a UserError on all machines if they would resume different checkpoints.

    The store stays open during the block, since other machines connect to it for the process group.
    """
    if cfg.trainer.num_nodes == 1 or cfg.ckpt_path is None:
        yield
        return
    locate = partial(locate_checkpoint, cfg.ckpt_path, Path(cfg.run_dir))
    seconds = cfg.strategy.get("timeout")
    if not isinstance(seconds, int | float):
        seconds = dist.constants.default_pg_timeout.total_seconds()
    # An earlier run in this program has already created the process group.
    if world()[1] > 1:
        require_same_checkpoint(locate, all_gather)
    elif (rank := launchers_rank()) is not None:
        exchange = StoreExchange(int(rank), cfg.trainer.num_nodes * cfg.trainer.devices, seconds)
        require_same_checkpoint(locate, exchange.gather)
    elif "LOCAL_RANK" not in os.environ:
        # Only one process runs on each node so far. Lightning starts the node's other ranks later.
        exchange = StoreExchange(int(os.environ["NODE_RANK"]), cfg.trainer.num_nodes, seconds)
        require_same_checkpoint(locate, exchange.gather, "node")
    yield
