"""The part of a rollout step in which Lightning trains on its updates."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from rlzoo.learning.microbatching import batch_tokens

if TYPE_CHECKING:
    from rlzoo.callbacks.state import Run
    from rlzoo.loop.out_of_memory import MemoryGuard
    from rlzoo.memory.oom_fallbacks import Reductions
    from rlzoo.types import Update


class TrainingPhase:
    """Times the updates of a step, shows their progress, and retries them if memory runs out.

    Attributes:
        update: the update that is being trained on.
        num_microbatches: the number of microbatches in the rollout step, for the progress bar.
        packed_tokens: the `tokens_per_microbatch` with which the step was split into microbatches.
        is_in_passes: True from the start of an update until its optimizer step begins.
    """

    update: Update

    def __init__(self) -> None:
        self.num_microbatches = 0
        self.packed_tokens = 0
        self.is_in_passes = False
        # Holds the timer of the training phase and the progress bar while a step's updates run.
        self._contexts: ExitStack | None = None

    @property
    def is_open(self) -> bool:
        """Whether a rollout step has begun its updates and has not ended yet."""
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
        """Runs an update's forward and backward passes.

        On a single device, passes that run out of GPU memory are retried with settings that need
        less.

        Args:
            closure: Lightning's closure, which runs the passes.
            repack: splits the update into microbatches again; see `LoopCallback.repack_update`.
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
