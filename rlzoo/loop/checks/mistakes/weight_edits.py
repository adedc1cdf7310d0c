"""Finds hooks that edit weights in vain, since ZeRO overwrites them from its float32 copy."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.algos.base.run_warnings import Mistake
from rlzoo.utils.ranks import all_gather

# To detect edits, about this many evenly spaced weights are sampled from each ZeRO partition.
SAMPLE_SIZE = 2**19
# The compared weights are at least 31 positions apart. In a small model, this keeps the check cheap
# and still samples every weight vector.
MIN_STRIDE = 31


def watch_weight_edits(algo: PolicyAlgorithm) -> None:
    """If the run uses ZeRO, starts watching for hooks that edit weights between updates."""
    updates = getattr(algo.trainer.optimizers[0], "group_updates", None)
    if updates is not None:
        updates.around_step = EditWatch(algo, updates).around_step


class EditWatch:
    """Detects edits between two optimizer steps by comparing a sample of the weights.

    Args:
        updates: the `GroupUpdates` of the ZeRO optimizer.
    """

    def __init__(self, algo: PolicyAlgorithm, updates: Any) -> None:
        self.algo = algo
        self.updates = updates
        self.take_samples()

    def take_samples(self) -> None:
        self.weights = sample(self.updates.model_shards)
        self.copies = sample(self.updates.shards)

    @contextmanager
    def around_step(self) -> Iterator[None]:
        is_edited = not sample(self.updates.model_shards).equal(self.weights)
        is_lost = is_edited and sample(self.updates.shards).equal(self.copies)
        if any(all_gather(is_lost)):
            self.algo.warn_once.report_mistake(
                Mistake("ranks", "weights"),
                "A hook changed trainable weights, but ZeRO keeps its own copy and will overwrite"
                " the change in the next optimizer step. Use strategy=fsdp or ddp, or change the"
                " weights in `build_models`.",
            )
        yield
        self.take_samples()


def sample(partitions: Iterable[Tensor]) -> Tensor:
    """Returns an evenly spaced sample of the weights in ZeRO's partitions, on the CPU.

    NaN is replaced by 0, since the padding of a partition may contain it.
    """
    parts = [x.detach()[:: max(MIN_STRIDE, len(x) // SAMPLE_SIZE | 1)].cpu() for x in partitions]
    return torch.cat(parts or [torch.zeros(0)]).nan_to_num()
