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
    """Sends the policy's weights to the inference engine when the engine's copy is stale.

    If the GPU is full during the sync, it can retry with the trainer offloaded.

    Attributes:
        is_synced: whether the engine has the policy's current weights.
    """

    weight_sync: WeightSync

    def __init__(self, loop: LoopCallback[RolloutDataModule, PolicyAlgorithm]) -> None:
        self.loop = loop
        self.is_synced = False

    def start_early(self, trainer: Trainer) -> None:
        """Starts the engine's processes while the models load, if the engine supports that.

        All ranks must call it.
        """
        loop = self.loop
        self.request_routes()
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
        """Makes the engine compute its logits in the algorithm's `head_dtype`."""
        if use_float32_head := capabilities(self.loop.data.engine).use_float32_head:
            use_float32_head(has_float32_head(self.loop.algo))

    def request_routes(self) -> None:
        """Tells the engine whether the algorithm replays its choices of experts."""
        if use_routes := capabilities(self.loop.data.engine).use_routes:
            use_routes(self.loop.algo.routing_replay)

    def start(self, checks: EngineChecks) -> None:
        """Starts the engine with the policy's weights, and checks it against the trainer.

        All ranks must call it.
        """
        loop = self.loop
        self.set_head_dtype()
        start_engine = partial(self.weight_sync.begin, loop.run, loop.data, loop.algo)
        # The bar includes the first sync and its checks, in which vLLM compiles further kernels.
        with loop.run.bars.phase("starting the engine", 1, "engines"), self.waking():
            loop.memory.repeat("a weight sync", start_engine, loop.memory.offloading)
            self.is_synced = True
            checks.compare_logprobs()
        loop.run.offload.bring_back()
        # This check comes after the start, since only running servers reveal whether they use
        # speculative decoding.
        checks.refuse_untested_drafts()
        checks.begin_token_sample()

    def sync_weights(self) -> None:
        """Pauses background generation, and sends the engine new weights if it needs them.

        All ranks must call it.
        """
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
        """Puts the engine to sleep, and returns the bytes of GPU memory that this freed.

        An engine that generates during updates stays awake.
        """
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
        """Wraps a weight sync, and adds advice to an out-of-memory error.

        Metrics that the algorithm logs during the sync are discarded.
        """
        loop = self.loop
        try:
            with loop.step_metrics.recording(discard=True):
                yield
        except RuntimeError as error:
            if isinstance(error, ServerError) or not is_gpu_full(error, loop.run.engine):
                raise
            # `loop.memory` may have found memory-saving settings to use when the run is restarted.
            # It reports them itself, so the error is re-raised unchanged.
            if loop.memory.failure and loop.memory.failure.reductions:
                raise
            raise cannot_wake(loop.run, loop.algo.trainer) from error
