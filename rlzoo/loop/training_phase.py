"""The part of a rollout step in which Lightning trains on its updates."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from rlzoo.learning.microbatching import batch_tokens

if TYPE_CHECKING:
    from rlzoo.callbacks.state import Run
    from rlzoo.loop.out_of_memory import MemoryGuard
    from rlzoo.memory.reductions import Reductions
    from rlzoo.types import Update


class TrainingPhase:
    """Times the updates of a step, shows their progress, and repeats one that does not fit.

    Attributes:
        update: the one in training.
        num_microbatches: of the rollout step.
        packed_tokens: the `tokens_per_microbatch` that they were made for.
        is_in_passes: whether an update has begun, and its optimizer step has not.
    """

    update: Update

    def __init__(self) -> None:
        self.num_microbatches = 0
        self.packed_tokens = 0
        self.is_in_passes = False
        self._contexts: ExitStack | None = None  # the ledger's phase and the progress bar

    @property
    def is_open(self) -> bool:
        """Whether a step has begun its updates, and has not ended."""
        return self._contexts is not None

    def begin_update(self, update: Update, run: Run) -> None:
        self.update = update
        self.is_in_passes = True
        if self._contexts is None:
            self._contexts = ExitStack()
            self._contexts.enter_context(run.ledger.phase("training"))
            bar = run.bars.phase("training", self.num_microbatches, "microbatches")
            self._advance = self._contexts.enter_context(bar)

    def run_passes(
        self, closure: Callable[[], Any], memory: MemoryGuard, repack: Callable[[bool], None]
    ) -> Any:
        """Makes the passes of the update; again with less memory if they run out of it.

        Args:
            closure: Lightning's, which makes them.
            repack: `LoopCallback.repack_update`.
        """
        algo = memory.algo
        is_repeated = False

        def attempt() -> Any:
            nonlocal is_repeated
            if is_repeated or self.packed_tokens != algo.tokens_per_microbatch:
                repack(is_repeated)
            is_repeated = True
            return closure()

        def reduction() -> Reductions | None:
            sizes = (
                batch_tokens(batch, algo.logprob_passes.pads) for batch in self.update.microbatches
            )
            return memory.next_reduction(max(sizes))

        return memory.repeat("an update", attempt, reduction)

    def count_microbatch(self) -> None:
        self._advance(1)

    def close(self) -> None:
        if self._contexts is not None:
            self._contexts.close()
        self._contexts = None
