"""Measures how far a rollout step moves the policy, and adjusts `lr="auto"` accordingly.

A few responses of the step go through the policy before and after its updates. At some of their
positions, the full next-token distributions are compared. That is far less noisy than comparing
only the sampled tokens.
"""

import logging
import math

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.learning.auto_lr import (
    AutoLR,
    PolicyChange,
    is_nearly_deterministic,
    target_share,
)
from rlzoo.learning.episode_splitting import Entry, entry_rows
from rlzoo.learning.group_schedules import set_peak_lr
from rlzoo.learning.optimization import peak_lr
from rlzoo.learning.scoring import count_tokens, scoring_batches
from rlzoo.learning.traits import updates_per_step
from rlzoo.loop.out_of_memory import Repeat, run_once
from rlzoo.models.attention import shares_prompts
from rlzoo.models.gather import gathered_in_place, run_as_forward
from rlzoo.models.logit_transform import transform_of
from rlzoo.models.logprobs import response_hidden
from rlzoo.models.rounding import number_format, rounding_errors
from rlzoo.models.vocabulary import full_precision
from rlzoo.types import RolloutBatch, Rollouts, collate
from rlzoo.utils.ranks import all_gather, world

log = logging.getLogger(__name__)

MAX_RESPONSES = 16
# The KL is measured at no more than about this many token positions, in total over the measured
# responses. Their next-token distributions take 0.3 GB with a vocabulary of 152,000.
MAX_POSITIONS = 512
# Limits the cost of measuring the policy's KL. The measurement should process about 1 token for
# every 32 prompt and response tokens of the run.
TOKENS_PER_MEASURED = 32
# The policy's change is measured at least once in this many rollout steps.
MAX_INTERVAL = 16
# With `lr="auto"`, the KL is measured more often early in a run. At step N, measurements are at
# most about N / `MEASUREMENTS_PER_DOUBLING` steps apart.
MEASUREMENTS_PER_DOUBLING = 4
# The output head's weight is converted to float32 in chunks of this many rows.
HEAD_ROWS = 8192
# `lr="auto"` raises the learning rate until the policy changes enough, but not while the policy is
# nearly deterministic, which hides any change. It warns after this many such steps.
WARNING_STEPS = 4
MEASURING = "the step_kl measurement"


def measured_indices(rollouts: Rollouts) -> list[int]:
    """Chooses the responses on which the policy's KL is measured, spread over the prompts.

    They are an evenly spaced quarter of the non-empty responses, rounded up, and at most
    `MAX_RESPONSES`.
    """
    candidates = rollouts.lengths.nonzero()[:, 0].tolist()
    count = min(MAX_RESPONSES, math.ceil(len(candidates) / 4))
    return [candidates[i * len(candidates) // count] for i in range(count)]


def is_measured(rollouts: Rollouts, auto_lr: AutoLR | None) -> bool:
    """Returns whether to measure how much this rollout step changes the policy.

    Measurements are rare enough to cost little, except early in a run with `lr="auto"`.

    The interval is rounded to a power of two, so that steps of different sizes still agree on which
    steps are measured.
    """
    if not rollouts.lengths.any():
        return False
    if auto_lr is not None and auto_lr.is_searching:
        return True
    step = rollouts.rollout_step + 1
    tokens = int(rollouts.lengths.sum()) + sum(len(p.token_ids) for p in rollouts.prompts)
    share = sum(map(rollouts.num_tokens, measured_indices(rollouts))) / tokens
    interval = min(TOKENS_PER_MEASURED * share, MAX_INTERVAL)
    if auto_lr is not None:
        interval = min(interval, step / MEASUREMENTS_PER_DOUBLING)
    power_of_two: int = 2 ** round(math.log2(max(interval, 1)))
    return step % power_of_two == 0


def trained_entropy(rollouts: Rollouts) -> float:
    """Estimates entropy per response: the mean -log p of responses with a training pass."""
    trained = rollouts if rollouts.with_stored is None else rollouts.with_stored
    logprobs = trained.engine_logprobs
    if trained.has_unknown_logprobs:
        scored = trained.scores.get("old_logprobs", logprobs)
        logprobs = [old if len(old) else x for old, x in zip(scored, logprobs, strict=True)]
    masks = trained.masks
    surprisals = [-float(logprobs[i][masks[i]].sum()) for i in trained.forward_indices]
    return sum(surprisals) / max(len(surprisals), 1)


def teacher_kl(algo: PolicyAlgorithm, rollouts: Rollouts) -> float:
    """Returns the per-token divergence from the teacher, for distillation without rewards.

    Returns infinity for other algorithms. All ranks must call it, after the step's updates.
    """
    if algo.teachers is None or algo.traits.uses_rewards:
        return math.inf
    # An algorithm without advantages uses the divergence as its loss, so the updates have already
    # logged it.
    if not algo.uses_advantages:
        return algo.means.compute().get("divergence", math.inf)
    rollouts = rollouts.with_stored or rollouts
    logprobs = rollouts.engine_logprobs
    if not algo.logprob_passes.current_old_logprobs.from_engine:
        logprobs = rollouts.scores["old_logprobs"]
    logprobs = rollouts.untruncated(logprobs)
    responses = zip(rollouts.scores["teacher_logprobs"], logprobs, rollouts.masks, strict=True)
    # Responses that are left out of training have no scores.
    scored = [(teacher - policy)[mask] for teacher, policy, mask in responses if len(teacher)]
    log_ratios = torch.cat(scored)
    # This is the k3 estimator of the KL, which is never negative.
    return float((log_ratios.double().expm1() - log_ratios).mean())


def apply_auto_lr(algo: PolicyAlgorithm) -> None:
    """Sets the optimizer's learning rate before a rollout step, if the run has `lr="auto"`."""
    if algo.auto_lr is not None:
        schedules = [config.scheduler for config in algo.trainer.lr_scheduler_configs]
        set_peak_lr(algo.trainer.optimizers[0], schedules, algo.auto_lr.lr)


def begin_measuring(
    algo: PolicyAlgorithm, rollouts: Rollouts, repeat: Repeat
) -> ChangeMeter | None:
    """Applies the result of the last measurement, and returns a meter if this step is measured."""
    apply_auto_lr(algo)
    return ChangeMeter(algo, rollouts, repeat) if is_measured(rollouts, algo.auto_lr) else None


class ChangeMeter:
    """Measures the KL between the policy before and after the updates of one rollout step.

    All ranks must construct it before the updates. It computes on the policy's device, and keeps
    the distributions from before the updates in host memory.
    """

    def __init__(
        self, algo: PolicyAlgorithm, rollouts: Rollouts, repeat: Repeat = run_once
    ) -> None:
        self.algo = algo
        self.rollouts = rollouts
        self.repeat = repeat
        self.length = float(rollouts.lengths.double().mean())
        self.share = target_share(rollouts.rollout_step + 1, self.length)
        indices = measured_indices(rollouts)
        by_rank = scoring_batches(
            rollouts, indices, algo.tokens_per_microbatch, algo.logprob_passes.pads
        )
        self.microbatches = by_rank[world()[0]]
        self.packed_tokens = algo.tokens_per_microbatch
        self.stride = math.ceil(int(rollouts.lengths[indices].sum()) / MAX_POSITIONS)
        self.num_tokens = sum(map(rollouts.num_tokens, indices))
        if shares_prompts(algo.policy):
            self.num_tokens = count_tokens(rollouts, by_rank)
        # The learning rate as a fraction of its peak, averaged over the step's updates. A skipped
        # update counts as 0. `lr_correction` reads it.
        self.schedule = 0.0
        # The learning rate of the latest update, as a fraction of the peak rate.
        self.factor = 0.0
        self.before, self.entropy = repeat(MEASURING, self.measure_start)
        self.rounding = repeat(MEASURING, self.measure_rounding)

    def before_update(self) -> None:
        self.count_last_update()
        group = self.algo.trainer.optimizers[0].param_groups[0]
        self.factor = float(group["lr"]) / peak_lr(group) if peak_lr(group) else 0.0

    def count_last_update(self) -> None:
        algo = self.algo
        if not algo.update_watch.skipped and "policy" not in algo.frozen_groups:
            self.schedule += self.factor / updates_per_step(algo)

    def finish(self) -> dict[str, float]:
        """Measures the KL after the updates, adjusts `lr="auto"`, and returns the metrics.

        There are no metrics if no update changed the policy, as during PPO's critic warmup.
        """
        self.count_last_update()
        if self.schedule == 0:
            return {}
        kl = max(self.repeat(MEASURING, self.divergence) - self.rounding, 0.0)
        if self.algo.auto_lr is not None:
            self.steer(self.algo.auto_lr, kl)
        return {"step_kl": kl, "step_entropy": self.entropy}

    def steer(self, auto_lr: AutoLR, kl: float) -> None:
        """Adjusts the automatic learning rate to the measured KL.

        A nearly deterministic policy shows a small KL even at a high rate. So the entropy is
        checked both on the responses that gave the gradient and on those that were measured.
        """
        entropies = trained_entropy(self.rollouts), self.entropy * self.length
        is_deterministic = any(map(is_nearly_deterministic, entropies))
        distance = teacher_kl(self.algo, self.rollouts)
        change = PolicyChange(kl, self.entropy, self.rounding, is_deterministic, distance)
        auto_lr.update(change, self.share, self.schedule)
        is_waiting = is_deterministic and auto_lr.is_searching
        if is_waiting and auto_lr.deterministic_steps == WARNING_STEPS and world()[0] == 0:
            log.warning(
                f"lr=auto will not raise the learning rate above {auto_lr.lr:.1g} because the"
                " policy is nearly deterministic. Its outputs would barely change until the rate is"
                f" high enough to make it collapse. Raise temperature={self.algo.temperature:g},"
                " use harder questions, or set lr to a number."
            )

    def measure_start(self) -> tuple[Tensor, float]:
        """Returns the next-token log-probs before the updates (on the CPU) and their entropy.

        The entropy is the mean over the measured positions.
        """
        logprobs = self.distributions()
        return logprobs.cpu(), mean_over_ranks(torch.special.entr(logprobs.exp()).sum(-1))

    def measure_rounding(self) -> float:
        """Returns the KL that rounding alone causes between two passes of the same policy."""
        algo = self.algo
        if number_format(algo.policy) == "float32" and "16" not in algo.trainer.precision:
            return 0.0
        with rounding_errors(algo.policy, (), seed=0):
            return self.divergence()

    def divergence(self) -> float:
        """Returns KL(policy before the updates || current policy), per token."""
        now = self.distributions()  # [M, V]
        before = self.before.to(now.device)
        return mean_over_ranks(-now.sub_(before).mul_(before.exp()).sum(-1))

    @torch.no_grad()
    def distributions(self) -> Tensor:
        """Returns log-probs at this rank's measured tokens, [tokens, vocabulary size]."""
        algo = self.algo
        algo.ledger.record_passes("policy_change", self.num_tokens)
        logprobs = []
        with algo.ledger.phase("policy_change"), algo.trainer.precision_plugin.forward_context():
            for indices in self.fitting_microbatches():
                batch = collate(entry_rows(self.rollouts, indices), algo.pad_token_id)
                arguments = algo.policy, batch.to(algo.device), self.stride
                logits = run_as_forward(algo.policy, strided_logits, *arguments)
                logprobs.append((logits / algo.temperature).log_softmax(-1))
        return torch.cat(logprobs)

    def fitting_microbatches(self) -> list[list[Entry]]:
        """Returns the microbatches for measuring the KL, with the responses in a fixed order.

        If a single-process run has lowered its microbatch size since the first measurement, each
        response gets a pass of its own.
        """
        if self.algo.tokens_per_microbatch >= self.packed_tokens or world()[1] > 1:
            return self.microbatches
        return [[i] for indices in self.microbatches for i in indices]


def strided_logits(policy: PreTrainedModel, batch: RolloutBatch, stride: int) -> Tensor:
    """Returns float32 logits at every `stride`-th token of each response, [tokens, vocab]."""
    offsets = batch.response_mask.cumsum(-1)[batch.response_mask] - 1
    hidden = response_hidden(policy, batch)[offsets % stride == 0].float()
    head = policy.get_output_embeddings()
    with gathered_in_place(head.parameters()), full_precision(hidden):
        logits = torch.cat([hidden @ rows.float().T for rows in head.weight.split(HEAD_ROWS)], -1)
        if getattr(head, "bias", None) is not None:
            logits += head.bias
    return transform_of(policy)(logits)


def mean_over_ranks(values: Tensor) -> float:
    sums, counts = zip(*all_gather((float(values.sum()), len(values))), strict=True)
    return float(sum(sums) / sum(counts))
