"""Starts the inference engine, and gives it the policy's weights before it generates."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from lightning import Trainer

from rlzoo.callbacks.weight_sync import WeightSync
from rlzoo.engines.base import EngineSetup, ServerError
from rlzoo.engines.capabilities import capabilities
from rlzoo.loop.engine_checks import EngineChecks
from rlzoo.loop.engine_memory import cannot_wake, is_gpu_full
from rlzoo.loop.lightning import LoopCallback
from rlzoo.loop.out_of_memory import free_cached_memory
from rlzoo.loop.rehearsal import free_bytes
from rlzoo.models.head_dtype import has_float32_head

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.rollouts.datamodule import RolloutDataModule


class EngineControl:
    """Syncs the weights when they are stale, with less memory if the GPU is full.

    Attributes:
        is_synced: whether the engine has the policy's weights.
    """

    weight_sync: WeightSync

    def __init__(self, loop: LoopCallback[RolloutDataModule, PolicyAlgorithm]) -> None:
        self.loop = loop
        self.is_synced = False

    def start_early(self, trainer: Trainer) -> None:
        """Starts the processes of an engine that has its own; collective."""
        loop = self.loop
        start_early = capabilities(loop.data.engine).start_early
        if start_early is None:
            return
        self.set_head_dtype()
        on_gpu = trainer.strategy.root_device.type == "cuda"
        setup = EngineSetup(
            trainer_gpus=trainer.device_ids if on_gpu else (),
            num_nodes=trainer.num_nodes,
            has_images=loop.algo.policy_source.options.get("images") is True,
            has_episodes=loop.run.generator.environment is not None,
        )
        start_early(setup)

    def set_head_dtype(self) -> None:
        """Gives the engine the algorithm's `head_dtype`."""
        if use_float32_head := capabilities(self.loop.data.engine).use_float32_head:
            use_float32_head(has_float32_head(self.loop.algo))

    def start(self, checks: EngineChecks) -> None:
        """Gives the engine its first weights, and compares it with the trainer; collective."""
        loop = self.loop
        self.set_head_dtype()
        start_engine = partial(self.weight_sync.begin, loop.run, loop.data, loop.algo)
        with self.waking():
            loop.memory.repeat("a weight sync", start_engine, loop.memory.offloading)
            self.is_synced = True
            checks.compare_logprobs()
        loop.run.offload.bring_back()
        checks.refuse_untested_drafts()  # those of servers are known only now
        checks.begin_token_sample()

    def sync_weights(self) -> None:
        """Takes the engine from the queued steps, and gives it the policy's weights unless it has
        them; collective."""
        loop = self.loop
        loop.run.queue.pause()
        if not self.is_synced or capabilities(loop.run.engine).asleep is not False:
            sync = partial(self.weight_sync.sync, loop.run, loop.data, loop.algo)
            with self.waking():
                loop.memory.repeat("a weight sync", sync, loop.memory.offloading)
            self.is_synced = True

    def forget_sync(self) -> None:
        """Marks the engine's weights as stale, unless the policy is still untrained."""
        if self.loop.run.ledger.updates > 0:
            self.is_synced = False

    def clear_gpu(self) -> int:
        """Puts the engine to sleep, unless it generates during updates. Returns the freed bytes."""
        loop = self.loop
        if loop.run.generates_during_updates:
            return 0
        free_cached_memory()
        before = free_bytes()
        loop.run.sleep_engine()
        self.weight_sync.restart_checks()
        free_cached_memory()
        return free_bytes() - before

    @contextmanager
    def waking(self) -> Iterator[None]:
        """For a weight sync, whose checks call `policy_scores`, and which may find the GPU full."""
        loop = self.loop
        try:
            with loop.step_metrics.recording(discard=True):
                yield
        except RuntimeError as error:
            if isinstance(error, ServerError) or not is_gpu_full(error, loop.run.engine):
                raise
            if loop.memory.failure and loop.memory.failure.reductions:  # for the next start
                raise
            raise cannot_wake(loop.run, loop.algo.trainer) from error
