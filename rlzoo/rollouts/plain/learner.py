"""Serves the rollout stream on behalf of a policy that a user's own code trains."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis.causes import spread
from rlzoo.engines.diagnosis.mismatch import LogprobCheck, MismatchMonitor
from rlzoo.engines.diagnosis.sampling import TokenSample, refuse_drafts
from rlzoo.learning.scoring import count_tokens, score_rollouts, scoring_batches
from rlzoo.logs.details import details
from rlzoo.memory.offload import NoOffload
from rlzoo.models.attention import is_packed
from rlzoo.models.logprobs import response_scores
from rlzoo.models.vocabulary import wants_float32_head
from rlzoo.rollouts.gradient_norms import response_norms
from rlzoo.rollouts.weight_sync import WeightSync, refuse_broken

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from rlzoo.rollouts.data import RolloutData
    from rlzoo.rollouts.generate import RolloutGenerator
    from rlzoo.samplers.base import Sampler
    from rlzoo.types import RolloutBatch, Rollouts
    from rlzoo.utils.placement import Placement

DIVERGED = (
    "Check that your loss is finite, lower the learning rate, or clip the gradients. If the weights"
    " are in half precision, try float32."
)


class PlainLearner:
    """Sends a policy's weights to the engine, and checks the engine against the policy.

    It implements `rlzoo.rollouts.learner.Learner`. It cannot see when the user's code changes the
    weights, so it sends them whenever the engine is about to generate.

    Args:
        trainer: supplies the precision of the policy's forward passes.
        device: where these passes run. Sharded weights may be stored elsewhere.
        mismatch: tracks the log-prob difference between the engine and the policy.
    """

    accepts_lag = False

    def __init__(
        self,
        policy: PreTrainedModel,
        trainer: Placement,
        device: torch.device,
        data: RolloutData,
        generator: RolloutGenerator,
        weight_sync: WeightSync,
        mismatch: MismatchMonitor,
    ) -> None:
        self.policy = policy
        self.trainer = trainer
        self.device = device
        self.data = data
        self.generator = generator
        self.engine = generator.engine
        self.ledger = generator.ledger
        self.temperature = data.params.temperature
        self.offload = NoOffload()
        self.weight_sync = weight_sync
        self.logprob_check = LogprobCheck()
        self.mismatch = mismatch
        self.has_started = False

    def begin_step(self, rollout_step: int) -> None:
        """Does nothing, since the user's code reads the step's index from its rollouts."""

    def send_weights(self) -> None:
        refuse_broken(self.policy, DIVERGED)
        if self.has_started:
            self.weight_sync.sync(self, self.data, self)
        else:
            self.start_engine()

    def sleep_engine(self) -> None:
        self.engine.sleep()

    def gradient_norms(self, rollouts: Rollouts, sampler: Sampler) -> list[float]:
        max_tokens = self.data.tokens_per_microbatch
        with self.trainer.precision_plugin.forward_context():
            return response_norms(self.policy, rollouts, sampler, self.generator, max_tokens)

    def extend(self, rollouts: Rollouts) -> Rollouts:
        return rollouts

    def start_engine(self) -> None:
        """Starts the engine with the policy's weights, and compares the two on a few prompts."""
        data = self.data
        if use_float32_head := capabilities(self.engine).use_float32_head:
            use_float32_head(wants_float32_head("auto", on_gpu=self.device.type == "cuda"))
        self.weight_sync.begin(self, data, self)
        is_new = data.rollout_step == 0
        self.logprob_check.begin(self.mismatch, self, self.engine, data.train_prompts, is_new)
        if data.params.truncation is not None:
            refuse_drafts(self.engine, "it is skipped with top_p or top_k. Set them to 1 and 0")
        elif is_new or capabilities(self.engine).speculative_method is not None:
            self.logprob_check.sample = TokenSample()
            self.generator.on_sampled = self.logprob_check.sample.add
        self.has_started = True

    def check_step(self, rollouts: Rollouts) -> None:
        """Raises a UserError if the engine did not sample the step from the policy.

        It compares the log-probs of a few responses in every step, and tests the sampled tokens in
        the first. With top-p or top-k, it scores all responses, and so gives them their sampling
        masks before the user's code changes the weights.
        """
        check = self.logprob_check
        max_tokens = self.data.tokens_per_microbatch
        with self.ledger.phase("logprob_check"):
            if len(rollouts):
                indices = range(len(rollouts))
                compared = rollouts.at(indices if rollouts.truncation else spread(indices))
                self.compare_logprobs(compared, max_tokens)
                if rollouts.truncation:
                    rollouts.mask_ids = compared.mask_ids
                    rollouts.mask_counts = compared.mask_counts
                check.report(self.mismatch, self, details.info)
            if check.sample is not None and check.sample.rows:
                self.generator.on_sampled = None
                check.check_sampling(self.mismatch, self, self.engine, max_tokens)

    def compare_logprobs(self, rollouts: Rollouts, max_tokens: int) -> None:
        def score(batch: RolloutBatch) -> dict[str, Tensor]:
            on_device = batch.to(self.device)
            with self.trainer.precision_plugin.forward_context():
                scores = response_scores(self.policy, on_device, self.temperature)
            batch.sampling_mask = on_device.sampling_mask
            return {"old_logprobs": scores.logprobs}

        padded = not is_packed(self.policy)
        batches = scoring_batches(rollouts, range(len(rollouts)), max_tokens, padded)
        self.ledger.record_passes("scoring", count_tokens(rollouts, batches))
        pad_token_id = self.data.tokenizer.pad_token_id
        finds_masks = rollouts.truncation is not None
        scored = score_rollouts(
            rollouts, batches, score, pad_token_id=pad_token_id, finds_masks=finds_masks
        )
        self.mismatch.begin(rollouts)
        self.mismatch.compare_scores(self, scored)


class PlainLog:
    """Collects the metrics of a step in memory; see `rlzoo.rollouts.learner.StreamLog`.

    It writes no files, since a user's own training code has no run directory.
    """

    def __init__(self, sampler: Sampler) -> None:
        self.sampler = sampler
        self.metrics: dict[str, float] = {}

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Redirects the sampler's `self.log`, which Lightning accepts only in its own hooks."""
        attributes = vars(self.sampler)
        redirected = {"log": self.log, "log_dict": self.log_dict}
        previous = {name: attributes[name] for name in redirected if name in attributes}
        attributes.update(redirected)
        try:
            yield
        finally:
            for name in redirected:
                del attributes[name]
            attributes.update(previous)

    def log(self, name: str, value: Any, *options: Any, **named_options: Any) -> None:
        self.metrics[name] = float(value.compute() if hasattr(value, "compute") else value)

    def log_dict(self, values: Mapping[str, Any], *options: Any, **named_options: Any) -> None:
        for name, value in values.items():
            self.log(name, value)

    def add_metrics(self, values: Mapping[str, float]) -> None:
        self.metrics |= values

    def take_metrics(self) -> dict[str, float]:
        metrics = self.metrics
        self.metrics = {}
        return metrics

    def write_budgets(self, index: int, table: Mapping[str, Sequence[Any]]) -> None:
        """Does nothing, since the data module's attribute `budgets` has them."""

    def write_pilots(self, pilots: Rollouts) -> None:
        """Does nothing. The ledger has counted them."""

    def write_untrained(self, rollouts: Rollouts) -> str:
        return "The last responses were not trained on."
