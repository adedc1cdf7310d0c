"""Transfer of the trainer's weights to the inference engine."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol

import torch
from lightning import Callback
from torch import Tensor, nn

from rlzoo.engines.base import (
    Engine,
    weights_checksum,
)
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis import causes
from rlzoo.engines.diagnosis.mismatch import MismatchMonitor
from rlzoo.errors import UserError
from rlzoo.models.gather import broken_weights, run_as_forward, stored_weights
from rlzoo.models.lora.adapters import engine_weights
from rlzoo.models.rounding import (
    fail_check,
    same_random_state,
)
from rlzoo.types import BatchRow, Prompt, collate
from rlzoo.utils.introspection import checked
from rlzoo.utils.ranks import all_gather
from rlzoo.utils.values import Positive

if TYPE_CHECKING:
    from rlzoo.logs.ledger import Ledger
    from rlzoo.memory.offload import NoOffload
    from rlzoo.rollouts.data import RolloutData

BROKEN_WEIGHTS_ADVICE = (
    "If the run has just started, set model.path or init_from to different weights. Otherwise,"
    " resume from the last checkpoint with a lower algo.optimizer.lr or trainer.gradient_clip_val."
    " In half precision, try model.dtype=float32."
)


class EngineHost(Protocol):
    """The engine, the ledger that times its syncs, and the offloading that makes room for it."""

    ledger: Ledger
    offload: NoOffload

    @property
    def engine(self) -> Engine: ...


class SyncedModule(causes.TrainedModule, Protocol):
    """The policy whose weights are sent, with the limit on its log-prob mismatch."""

    mismatch: MismatchMonitor


def refuse_broken(policy: nn.Module, advice: str = BROKEN_WEIGHTS_ADVICE) -> None:
    """Raises a UserError, on every rank, if weights of the policy are NaN or infinite."""
    rank_names = all_gather(broken_weights(stored_weights(policy).items()))
    names = sorted({name for rank in rank_names for name in rank})
    if names:
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        dtype = str(next(policy.parameters()).dtype).removeprefix("torch.")
        raise UserError(
            f"The policy's weights are not finite ({dtype}): {', '.join(names[:3])}{more}. {advice}"
        )


class ScoredProbe(NamedTuple):
    sequences: list[list[int]]
    # The trainer's log-probs of all sequences' tokens, concatenated into shape [M]. The first token
    # of each sequence is left out.
    logprobs: Tensor


def score_probe(module: SyncedModule, prompts: Sequence[Prompt]) -> ScoredProbe:
    """Computes the trainer's log-probs of a few prompts, to compare with the engine's.

    It runs before a sync, while the trainer is still on its GPU. All ranks must call it.
    """
    texts = [prompt for prompt in prompts[: causes.PROBE_SEQUENCES] if prompt.images is None]
    sequences = causes.probe_sequences(module.policy, texts)
    device = next(module.policy.parameters()).device
    batch = collate([BatchRow(ids[:1], torch.tensor(ids[1:]), {}) for ids in sequences]).to(device)
    with torch.no_grad(), same_random_state(device):
        logits = run_as_forward(module.policy, causes.response_logits, module.policy, batch)
    logprobs = causes.token_logprobs(logits, batch.response_ids[batch.response_mask])
    return ScoredProbe(sequences, logprobs.cpu())


def agrees_roughly(engine: Engine, expected: ScoredProbe, module: SyncedModule) -> bool:
    """Returns whether every rank's engine matches the trainer's log-probs on a few prompts.

    The limit is the one that the regular log-prob comparison applies to a run's first rollout step.
    That comparison skips tokens sampled by older weights. All ranks must call it.
    """
    logprobs = torch.cat(engine.score(expected.sequences)).cpu()
    mismatch = float(causes.mean_difference(expected.logprobs, logprobs))
    return all(all_gather(mismatch <= module.mismatch.allowed_mean(first=True)))


# The number of weight syncs that `check="first"` verifies: the initial sync, and the sync after the
# engine's first sleep.
CHECKED_SYNCS = 2
OnDevice = Callable[[], AbstractContextManager[None]]


@checked
class WeightSync(Callback):
    """Copies the trainer's weights and their version to the inference engine.

    No checkpoint is written for this, but vLLM servers may get the weights through a temporary file
    (`engine.transfer=folder`).

    Args:
        check: when the engine's weights are compared with the trainer's: "first" (the first two
            syncs), "always" or "never". The check compares checksums, or log-probs if the engine
            packs its weights so that they cannot be read back. With `max_staleness`, "first" also
            compares a few log-probs after each later sync, with the limit `algo.max_logprob_gap`.
        probe_tolerance: the largest allowed mean difference between the engine's and the trainer's
            log-probs, in nats. None allows what rounding explains in this model; see
            `rlzoo.models.rounding`.
    """

    def __init__(
        self,
        check: Literal["first", "always", "never"] = "first",
        probe_tolerance: Positive | None = None,
    ) -> None:
        self.check = check
        self.probe_tolerance = probe_tolerance
        self.num_syncs = 0

    def begin(self, host: EngineHost, data: RolloutData, module: SyncedModule) -> None:
        """Starts the engine and copies the weights."""
        refuse_broken(module.policy)
        self.restart_checks()
        if follow := capabilities(host.engine).follow:
            # Some engines need the policy object. For example, engine=transformers shares a 4-bit
            # policy's weights instead of copying them.
            follow(module.policy)
        host.offload.move_out()
        with host.ledger.phase("engine_start"):
            host.engine.wake()
        self.sync(host, data, module)

    def restart_checks(self) -> None:
        """Resets the sync counter, so that `check="first"` verifies the next weight syncs.

        It is called when the engine starts, and when it is put to sleep before the first update.
        """
        self.num_syncs = 0

    def sync(self, host: EngineHost, data: RolloutData, module: SyncedModule) -> None:
        """Wakes the inference engine and copies the trainer's weights to it.

        If offloading is enabled, the trainer is moved off the GPU first.

        Raises:
            RuntimeError: on every rank, if the weights of one engine differ from the trainer's.
                With `RLZOO_CHECKS=warn`, this is only a warning.
        """
        check = self.check == "always" or (self.check == "first" and self.num_syncs < CHECKED_SYNCS)
        expected = None
        if not check and self.check == "first" and module.mismatch.is_asynchronous:
            host.offload.bring_back()
            with host.ledger.phase("weight_sync"):
                expected = score_probe(module, data.train_prompts)
        host.offload.move_out()
        on_device = host.offload.trainer_on_device
        with host.ledger.phase("weight_sync"):
            host.engine.wake()
            host.engine.load_weights(engine_weights(module, host.engine.dtype), host.ledger.updates)
            error = self.compare(host.engine, data, module, on_device) if check else None
            if expected is not None and not agrees_roughly(host.engine, expected, module):
                # The quick log-prob check failed. Run the full log-prob comparison, since rounding
                # may still explain the difference.
                check = True
                error = self.compare_logprobs(host.engine, data, module, on_device, longest=0)
        # A weight sync is counted only after the weights have loaded, so a retry of a failed sync
        # is still verified.
        self.num_syncs += 1
        if check and (errors := [message for message in all_gather(error) if message]):
            fail_check(errors[0], RuntimeError)

    def compare(
        self,
        engine: Engine,
        data: RolloutData,
        module: SyncedModule,
        on_device: OnDevice = nullcontext,
    ) -> str | None:
        """Describes how this rank's engine differs from the trainer; None if they match.

        All ranks must call it, since gathering sharded weights and comparing log-probs both involve
        all ranks. `on_device` is a context in which the trainer is on its GPU; see
        `probe_mismatch`.
        """
        checksum = engine.checksum()
        if checksum is not None:
            dtype = getattr(torch, engine.dtype)
            if checksum != weights_checksum(engine_weights(module, engine.dtype), dtype):
                return (
                    "After a weight sync, the engine's weights differ from the trainer's. The"
                    " engine would not be sampling from the policy being trained."
                )
            return None
        longest = data.max_prompt_tokens + data.params.max_response_tokens
        return self.compare_logprobs(engine, data, module, on_device, longest)

    def compare_logprobs(
        self,
        engine: Engine,
        data: RolloutData,
        module: SyncedModule,
        on_device: OnDevice,
        longest: int,
    ) -> str | None:
        """Describes how the engine's log-probs of a few prompts differ from the trainer's.

        Returns None if they agree, like `compare`. See `probe_mismatch`.
        """
        prompts = data.train_prompts
        probe = causes.probe_mismatch(
            module,
            engine,
            prompts,
            autocast=False,
            max_tokens=longest,
            on_device=on_device,
            limit=self.probe_tolerance,
        )
        if probe.mismatch <= probe.limit:
            return None
        if math.isinf(probe.mismatch):
            return (
                "After a weight sync, the engine's log-probs are not finite, although the trainer's"
                f" weights are finite. Either the log-probs overflow ({probe.formats}), or the"
                " engine is broken."
            )
        return (
            f"After a weight sync, the engine and trainer log-probs differ by {probe.mismatch:.3g}"
            f" nats per token, but the limit is {probe.limit:.3g}"
            f" (callbacks.weight_sync.probe_tolerance). Likely cause: {probe.cause}."
        )
