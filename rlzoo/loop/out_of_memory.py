"""Recovers from running out of GPU memory by switching to settings that need less.

These changes of settings, such as smaller microbatches, are called reductions. On a single device,
the failed work is discarded and retried with them. Under a distributed strategy that is impossible,
since the other ranks wait in a collective call. The run then ends, and applies the reductions at
its next start.
"""

from __future__ import annotations

import gc
import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import nn
from transformers import PreTrainedModel

from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError, first_line, is_out_of_memory
from rlzoo.memory.offload import Offload, check_supported, could_wake_engine
from rlzoo.memory.oom_fallbacks import (
    Leeway,
    Reductions,
    combine,
    leeway_of,
    read_reductions,
    write_reductions,
)
from rlzoo.models.gradient_checkpointing import is_checkpointing
from rlzoo.models.lora.adapters import lora_of
from rlzoo.models.policy import set_checkpointing
from rlzoo.models.quantization import quantization_of
from rlzoo.types.images import SMALLER_IMAGES
from rlzoo.utils.ranks import all_gather, world

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.callbacks.state import Run
    from rlzoo.logs.step_metrics import StepMetrics
    from rlzoo.memory.forecast import Forecast

log = logging.getLogger(__name__)


class Failure(NamedTuple):
    """An out-of-memory failure that could not be retried."""

    name: str
    # Memory-saving settings that may let the failed work fit; None if nothing is left to reduce.
    reductions: Reductions | None


class Repeat(Protocol):
    """The signature of `MemoryGuard.repeat`, which retries work that runs out of memory."""

    def __call__[T](self, name: str, work: Callable[[], T]) -> T: ...


def run_once[T](name: str, work: Callable[[], T]) -> T:
    """Calls `work` once. Outside of a run, it stands in for the out-of-memory retry loop.

    That loop is `MemoryGuard.repeat`.
    """
    return work()


class MemoryGuard:
    """Retries work that runs out of GPU memory, with settings that need less memory.

    Args:
        forecast: the run's memory estimate; None if a program has constructed all components
            itself.

    Attributes:
        leeway: which settings are `auto` and so may be changed, and the range of microbatch sizes.
        reductions: the settings that have been changed so far.
    """

    def __init__(
        self,
        algo: PolicyAlgorithm,
        run: Run,
        step_metrics: StepMetrics,
        forecast: Forecast | None = None,
    ) -> None:
        self.algo = algo
        self.run = run
        self.step_metrics = step_metrics
        self.leeway = leeway_of(forecast) if forecast else Leeway(algo.has_auto_microbatches)
        self.reductions = Reductions()
        self.failure: Failure | None = None
        self.initial_rows = self.engine_rows
        run_dir = (run.record.get("config") or {}).get("run_dir")
        self.run_dir = None if run_dir is None else Path(run_dir)

    # --- reductions -------------------------------------------------------------------------

    def resume(self) -> None:
        """Reapplies the memory-saving settings that the run had adopted before the resume.

        They come from the checkpoint, and from any later attempt that ran out of memory. All ranks
        must call it.
        """
        left = Reductions() if self.run_dir is None else read_reductions(self.run_dir)
        reductions = self.leeway.allowed(combine(all_gather(combine([self.reductions, left]))))
        self.reductions = Reductions()
        if reductions != Reductions():
            self.reduce(reductions, "This run previously ran out of GPU memory")

    def reduce(self, reductions: Reductions, reason: str) -> None:
        """Applies memory-saving settings to the run, and logs a warning with the `reason`."""
        algo = self.algo
        if tokens := reductions.tokens_per_microbatch:
            algo.tokens_per_microbatch = min(tokens, algo.tokens_per_microbatch)
        if reductions.gradient_checkpointing:
            self.enable_checkpointing()
        if reductions.offload_trainer and self.can_offload:
            self.run.offload = Offload(algo, self.run.engine, self.run.prefetches)
        if reductions.max_rows and self.engine_rows:
            vars(self.run.engine)["max_rows"] = min(reductions.max_rows, self.engine_rows)
        self.reductions = combine([self.reductions, reductions])
        if algo.trainer.is_global_zero:
            log.warning(f"{reason}. Continuing with {reductions}.")

    def enable_checkpointing(self) -> None:
        for model in trained_models(self.algo):
            set_checkpointing(model, True, "The policy")

    def next_reduction(self, failed_tokens: float = math.inf) -> Reductions | None:
        """Returns the next setting to try for less training memory, or None if none is left.

        That is smaller microbatches, then gradient checkpointing. `Leeway.checkpoints_first`
        reverses this order.

        Args:
            failed_tokens: the size of the microbatch that did not fit. Only a smaller limit would
                split it.
        """
        _, *smaller = self.leeway.microbatch_sizes(self.algo.tokens_per_microbatch)
        if smaller and self.shrinks_microbatches:
            splitting = (tokens for tokens in smaller if tokens < failed_tokens)
            return Reductions(tokens_per_microbatch=next(splitting, smaller[-1]))
        if self.can_checkpoint:
            return Reductions(gradient_checkpointing=True)
        return None

    def offloading(self) -> Reductions | None:
        """Returns the setting that offloads the trainer while the engine is awake, or None.

        It is the remedy for a weight sync that runs out of memory.
        """
        helps = self.can_offload and could_wake_engine(self.algo)
        return Reductions(offload_trainer=True) if helps else None

    @property
    def lacks_checkpointing(self) -> bool:
        policy = self.algo.policy
        return policy.supports_gradient_checkpointing and not is_checkpointing(policy)

    @property
    def can_checkpoint(self) -> bool:
        return self.leeway.auto_checkpointing and self.lacks_checkpointing

    @property
    def shrinks_microbatches(self) -> bool:
        """Whether to try smaller microbatches next when memory runs out.

        This does not check whether they can still shrink.
        """
        checkpoints_first = self.leeway.checkpoints_first and self.can_checkpoint
        return self.leeway.auto_tokens and not checkpoints_first

    @property
    def can_offload(self) -> bool:
        run = self.run
        if not self.leeway.auto_offload or isinstance(run.offload, Offload):
            return False
        try:
            check_supported(self.algo.trainer, run.engine, run.prefetches)
        except UserError:
            return False
        return capabilities(run.engine).asleep is not None

    @property
    def engine_rows(self) -> int | None:
        """The engine's generation batch size, `max_rows`; None if it has no such setting.

        engine=transformers lowers the value itself when it runs out of memory.
        """
        return capabilities(self.run.engine).max_rows if self.run.engine_name else None

    # --- work that runs out of memory -------------------------------------------------------

    def repeat[T](
        self,
        name: str,
        work: Callable[[], T],
        reduction: Callable[[], Reductions | None] | None = None,
    ) -> T:
        """Runs `work`; on an out-of-memory error, applies a memory-saving setting and retries.

        The error is raised instead if no such setting is left, or under a distributed strategy.

        Args:
            name: describes the work in messages, such as "an update".
            work: must read `algo.tokens_per_microbatch` at each call, since a retry may lower it.
            reduction: returns the next memory saving; None uses `next_reduction`.
        """
        while True:
            drop_partial_work = self.mark_progress()
            try:
                return work()
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                reductions = (reduction or self.next_reduction)()
                is_alone = isinstance(self.algo.trainer.strategy, SingleDeviceStrategy)
                if reductions is None or not is_alone:
                    self.failure = Failure(name, reductions)
                    raise
            # Clean up only after the `except` block. Inside it, the traceback keeps the failed
            # attempt's tensors alive.
            drop_partial_work()
            free_cached_memory()
            self.run.ledger.counts["out_of_memory"] += 1
            self.reduce(reductions, f"Ran out of GPU memory during {name}")

    def mark_progress(self) -> Callable[[], None]:
        """Returns a function that undoes failed forward and backward passes before a retry.

        The function clears the gradients, and drops the metrics that were added after this call.

        The tokens and seconds of the discarded passes stay counted as costs.
        """
        algo = self.algo
        means = algo.means.copy()
        num_compared = len(algo.mismatch.logprobs)
        drop_logged = self.step_metrics.mark()

        def drop() -> None:
            algo.zero_grad()
            algo.means = means
            algo.mismatch.truncate(num_compared)
            drop_logged()

        return drop

    def give_up(self, error: BaseException, is_in_update: bool) -> str:
        """Returns the message with which a run ends after running out of memory.

        If a further memory saving is possible and there is a run directory, the saving is written
        there for the next start.

        Args:
            is_in_update: whether the error came from the passes of an update, even if `repeat` did
                not catch it.
        """
        failure = self.failure
        if failure is None and is_in_update:
            failure = Failure("an update", self.next_reduction())
        rank, ranks = world()
        gpu = f"The GPU of rank {rank}" if ranks > 1 else "The GPU"
        if failure is None:
            return f"{gpu} is out of memory: {first_line(error)} {self.smaller_run()}"
        name, reductions = failure
        problem = f"{gpu} is out of memory (OOM) during {name}."
        if reductions is None:
            return f"{problem} {self.advice()}"
        if self.run_dir is None:
            return f"{problem} Restart or resume from a checkpoint with {reductions}."
        write_reductions(self.run_dir, combine([self.reductions, reductions]))
        return (
            f"{problem} Add run_dir={self.run_dir} ckpt_path=auto to the same command to resume"
            f" from the last checkpoint with {reductions}."
        )

    def advice(self, tokens: int | None = None) -> str:
        """Tells the user what to change when the run cannot save more memory by itself.

        Args:
            tokens: the size of the largest microbatch that fits, if that was measured.
        """
        if oversized := self.algo.logprob_passes.oversized:
            return oversized
        configured = self.algo.tokens_per_microbatch
        _, *smaller = self.leeway.microbatch_sizes(configured)
        candidates = [size for size in smaller if tokens is None or size <= tokens]
        if candidates:
            return (
                f"algo.tokens_per_microbatch={configured} was set explicitly, so it is not reduced"
                f" automatically. Set algo.tokens_per_microbatch={candidates[0]}, or auto."
            )
        if self.lacks_checkpointing:
            return "Set model.gradient_checkpointing=true."
        return self.smaller_run()

    def smaller_run(self) -> str:
        """Returns advice for when smaller microbatches and gradient checkpointing do not help."""
        # The policy does not exist if loading it ran out of memory.
        policy = self.algo.policy if self.algo.is_built else None
        remedies = "a smaller model"
        if policy is None or lora_of(policy) is None:
            remedies = "model.lora, model.quantization=nf4 or more GPUs"
        elif quantization_of(policy) is None:
            remedies = "model.quantization=nf4 or more GPUs"
        advice = f"Lower datamodule.max_response_tokens, or use {remedies}."
        return f"{SMALLER_IMAGES} {advice}" if self.algo.policy_source.reads_images else advice

    # --- checkpoints ------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        if self.engine_rows != self.initial_rows:
            return asdict(replace(self.reductions, max_rows=self.engine_rows))
        return asdict(self.reductions)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads a checkpoint's memory-saving settings. `resume` applies them later."""
        self.reductions = Reductions(**state)


def trained_models(module: nn.Module) -> Iterator[PreTrainedModel]:
    """Yields the outermost transformers models in a module, such as policy and critic."""
    for child in module.children():
        if isinstance(child, PreTrainedModel):
            yield child
        else:
            yield from trained_models(child)


def free_cached_memory() -> None:
    """Frees the GPU memory that failed work has left in reference cycles and caches."""
    # A trivial backward pass makes autograd finish the tasks that a failed backward pass has left
    # in its queue.
    with torch.enable_grad():
        torch.zeros((), requires_grad=True).backward()
    gc.collect()
    torch.clear_autocast_cache()
    torch.cuda.empty_cache()
