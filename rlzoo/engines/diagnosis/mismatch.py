"""Compares the log-probs of trainer and engine. `causes.py` finds the reason for a difference.

Trainer and engine score the same tokens with the same weights, so their log-probs should differ
only by rounding. Tokens that were sampled by older weights or by another model are left out. If a
whole step was generated in advance or replayed, its difference is logged, but the limit is not
checked.

Equal log-probs do not prove that the tokens were sampled correctly: `sampling.py` tests that.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from lightning import Callback
from torch import Tensor

from rlzoo.engines.base import Engine
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis import causes, sampling
from rlzoo.engines.diagnosis.causes import Probe, TrainedModule
from rlzoo.errors import UserError
from rlzoo.models.lora.adapters import lora_of
from rlzoo.models.rounding import OTHER_KERNELS, fail_check
from rlzoo.types import BatchRow, Prompt, RolloutBatch, Rollouts, Update
from rlzoo.utils.ranks import all_gather

# The engine's log-probs can replace the trainer's if their mean difference is at most this many
# nats per token.
SAME = 1e-5
# `logprob_gap/far` is the fraction of tokens whose trainer and engine log-probs differ by more than
# this many nats. The run can also stop if the mean difference exceeds this threshold.
FAR = 0.1
# After the first rollout step, the mean trainer-engine log-prob difference may grow to this
# multiple of the first step's difference without stopping the run.
LATER_FACTOR = 5.0


@dataclass(eq=False)
class MismatchMonitor:
    """Tracks the absolute log-prob difference of trainer and engine in each rollout step."""

    # The limit on the mean trainer-engine log-prob difference, in nats per token
    # (`algo.max_logprob_gap`).
    limit: float | Literal["auto"]
    # The mean trainer-engine log-prob difference in the run's first rollout step, in nats; None
    # until it is measured.
    first: float | None = None
    # The result of comparing engine and trainer at the start of the run. None if
    # `callbacks.logprob_check` is off, or with `replay=`.
    probe: Probe | None = None
    # True if generation runs ahead of training (`max_staleness`). Depending on timing, a step may
    # then have too few on-policy tokens to compare trainer and engine log-probs. So a step with
    # tokens from older weights is not checked against `algo.max_logprob_gap`. By default,
    # `WeightSync` checks that limit after each weight sync instead.
    is_asynchronous: bool = False

    def __post_init__(self) -> None:
        # The trainer-engine log-prob difference that rounding can explain, in nats per token. It is
        # not measured until a step's mean difference exceeds the limit.
        self.rounding = 0.0
        self.has_warned = False
        self.begin()

    def begin(self, rollouts: Rollouts | None = None) -> None:
        """Resets the collected log-probs at the start of a rollout step."""
        self.rollouts = rollouts
        self.has_scores = False
        # This rank's log-probs. Each tensor is [2, tokens]: the trainer's row, then the engine's.
        self.logprobs: list[Tensor] = []
        # The numbers of non-finite log-probs of the trainer and of the engine, over all ranks.
        self.num_broken = [0, 0]
        self._figures: dict[str, float] | None = None

    def add(self, trainer_logprobs: Tensor, engine_logprobs: Tensor) -> None:
        """Records the trainer's and the engine's log-probs for the same tokens."""
        self.logprobs.append(torch.stack([trainer_logprobs, engine_logprobs]).float().cpu())
        self._figures = None

    def truncate(self, count: int) -> None:
        """Discards all log-probs except those from the first `count` calls of `add`."""
        del self.logprobs[count:]
        self._figures = None

    def compare_scores(self, module: TrainedModule, indices: Iterable[int]) -> None:
        """Compares the trainer's `old_logprobs` with the engine's log-probs.

        `indices` selects the rollouts to compare.

        Raises:
            UserError: the step is on-policy, and the difference exceeds the limit; see `check`. It
                is raised on every rank.
        """
        assert self.rollouts is not None, "call `begin` first"
        self.has_scores = True
        old = self.rollouts.scores["old_logprobs"]
        engine = self.rollouts.engine_logprobs
        masks = self.rollouts.masks
        ages = self.rollouts.token_ages
        is_given = self.rollouts.is_given.tolist()
        for i in indices:
            mask = masks[i] if ages is None else masks[i] & (ages[i] == 0)
            if is_given[i]:
                mask = torch.zeros_like(mask)
            self.add(old[i][mask], engine[i][mask])
        if self.rollouts.comparable:
            self.check(module)

    def compare_batch(
        self, module: TrainedModule, batch: RolloutBatch, update: Update, is_last: bool
    ) -> None:
        """Compares the engine's log-probs with the trainer's from a microbatch's forward pass.

        This applies only to the first update, since later updates no longer have the weights that
        sampled. It is skipped if `compare_scores` has run in this step, since the tokens compared
        there are enough. The limit is checked at the last microbatch of the update's last part.
        """
        if update.index > 0 or self.has_scores:
            return
        mask = batch.response_mask & ~batch.given_mask
        if hasattr(batch, "token_ages"):
            mask = mask & (batch.token_ages == 0)
        self.add(batch.old_logprobs[mask], batch.engine_logprobs[mask])
        lora = lora_of(module.policy)
        # LoRA dropout changes the trainer's log-probs, so their difference from the engine's is
        # then not checked against the limit.
        has_dropout = lora is not None and lora["dropout"] > 0
        if is_last and update.is_last_part and self.comparable and not has_dropout:
            self.check(module)

    def is_exact(self, rollouts: Rollouts) -> bool:
        """Returns whether the engine's log-probs can replace the trainer's in this step.

        They can after the run's first rollout step, if engine and trainer run in one process and
        their mean difference in that first step was at most `SAME`, as is typical in float32. The
        step's responses must also be on-policy, and sampled from all tokens.
        """
        if self.first is None or self.probe is None or rollouts.is_first:
            return False
        # If older weights generated some tokens, the trainer must compute the log-probs itself. In
        # an asynchronous run, the trainer computes them in every step, so that replaying the saved
        # rollouts reproduces the run.
        if rollouts.has_old_tokens or self.is_asynchronous:
            return False
        # Rounding may give the engine another sampling mask than the trainer.
        if rollouts.truncation is not None:
            return False
        return self.first <= SAME and self.probe.in_process and rollouts.comparable

    def check(self, module: TrainedModule) -> None:
        """Raises a UserError if trainer and engine log-probs differ by more than the limit.

        All ranks must call it.

        With `RLZOO_CHECKS=warn`, a finite difference only gives a warning. With `max_staleness`, a
        step that has tokens from older weights is not checked.
        """
        if self.is_asynchronous and self.rollouts is not None and self.rollouts.has_old_tokens:
            return
        if not self.exceeds_limit(self.is_first):
            return
        trainer, engine = self.num_broken
        if trainer or engine:
            formats = "" if self.probe is None else f" ({self.probe.formats})"
            raise UserError(
                f"{'The policy' if trainer else 'The engine'}'s log-probs are not finite (affected"
                f" tokens: trainer {trainer}, engine {engine}). Activations overflow their"
                f" dtype{formats}. Set model.dtype=float32 or bfloat16 and"
                " trainer.precision=32-true or bf16-mixed, and give the engine the same dtype."
            )
        if self.has_warned:
            return
        if self.limit == "auto":
            self.measure_rounding(module)
        if self.exceeds_limit(self.is_first):
            fail_check(self.describe_failure(module))
            self.has_warned = True

    def measure_rounding(self, module: TrainedModule) -> None:
        """Sets `self.rounding` to the log-prob difference that rounding errors can explain.

        It uses a few responses of the step. All ranks must call it.
        """
        test = causes.rollout_test(module, self.rollouts, self.probe)
        if test is not None:
            self.rounding = max(all_gather(test.limit(self.mean)))

    def allows_deviation(
        self, module: TrainedModule, rows: Sequence[BatchRow], deviation: float
    ) -> bool:
        """Returns whether a measured bias of the engine's sampling is acceptable.

        It is acceptable if older weights or rounding explain it, or if it is within the user's
        limit. `deviation` is the size of the bias, in nats per token of `rows`. All ranks must call
        this method.
        """
        if not self.comparable or (self.limit != "auto" and deviation <= self.limit):
            return True
        test = causes.rows_test(module, causes.spread(rows), self.probe)
        limit: float = max(all_gather(test.limit(deviation)))
        return deviation <= limit

    def describe_failure(self, module: TrainedModule) -> str:
        """Returns the error message for a step whose mean log-prob mismatch is too large.

        All ranks must call it.
        """
        since = ""
        if not self.is_first and self.first is not None:
            since = (
                f" In the first rollout step the difference was {self.first:.2g}. Only the weights"
                " have changed since then, so check the weight sync and, on a GPU,"
                " engine.sleep_level."
            )
        return (
            f"The engine's log-probs differ from the trainer's by {self.mean:.3g} nats"
            f" per token on average, but the limit is {self.allowed_mean(self.is_first):.3g}"
            f" (algo.max_logprob_gap={self.limit}). The policy would be trained on rollouts from a"
            f" different model.{since} Likely cause: {self.find_cause(module)}."
        )

    @property
    def mean(self) -> float:
        """The step's mean log-prob difference in nats per token; may gather from all ranks.

        See `figures` for when it gathers.
        """
        return self.figures()["logprob_gap/mean"]

    def find_cause(self, module: TrainedModule) -> str:
        """Returns the likely cause of the log-prob difference. All ranks must call it."""
        return causes.find_cause(module, self.rollouts, self.mean, self.probe)

    def metrics(self) -> dict[str, float]:
        """Returns the rollout step's `logprob_gap/*` metrics.

        Their names get the prefix "lag/" if the weights have changed since the responses were
        generated. Like `figures`, this may gather from all ranks.
        """
        prefix = "lag/" if self.rollouts is not None and self.rollouts.lag else ""
        return {f"{prefix}{name}": value for name, value in self.figures().items()}

    @property
    def comparable(self) -> bool:
        """Whether the step's responses come from this run's engine with the current weights."""
        return self.rollouts is not None and self.rollouts.comparable

    def figures(self) -> dict[str, float]:
        """Returns statistics of the log-prob difference over all ranks; see `mismatch_figures`.

        If tokens were added since the last call, it gathers them from all ranks. So either all
        ranks or none must have added tokens.
        """
        if self._figures is None:
            of_rank = torch.cat([torch.zeros(2, 0), *self.logprobs], dim=1)
            logprobs = torch.cat(all_gather(of_rank.detach()), dim=1)
            self.num_broken = [int(np.count_nonzero(x)) for x in ~np.isfinite(logprobs.numpy())]
            self._figures = mismatch_figures((logprobs[0] - logprobs[1]).abs())
        return self._figures

    @property
    def is_first(self) -> bool:
        """Whether this is the first rollout step that the run trains on."""
        return self.rollouts is None or self.rollouts.is_first

    def allowed_mean(self, first: bool) -> float:
        """Returns the largest mean log-prob mismatch that does not stop the run.

        See `exceeds_limit`.
        """
        limit = max(FAR, self.rounding) if self.limit == "auto" else self.limit
        if first:
            return limit
        # `self.first` is the first step's mean difference between trainer and engine log-probs. It
        # is None if unknown.
        return max(limit, math.inf if self.first is None else LATER_FACTOR * self.first)

    def exceeds_limit(self, first: bool) -> bool:
        """Returns whether the step's mean log-prob difference exceeds the limit.

        Like `figures`, this may gather from all ranks.

        Args:
            first: whether this is the run's first rollout step. In a later step, the mean must also
                exceed LATER_FACTOR times the first step's mean. Non-finite log-probs of the engine
                fail later steps too. Those of the trainer fail only the first step: later,
                `algo.max_skipped_updates` handles them.
        """
        if not self.figures():
            return False
        mean = self.mean
        limit = self.allowed_mean(first)
        trainer, engine = self.num_broken
        if mean > limit or (trainer + engine > 0 if first else engine > trainer):
            return True
        if self.first is None and not math.isnan(mean):
            self.first = mean
        return False


def mismatch_figures(differences: Tensor) -> dict[str, float]:
    """Returns mean, p99 and maximum of `differences`, and the fraction above 0.1 nats.

    Non-finite differences are excluded and, if there are any, counted as `not_finite`. Without
    tokens, the result is {}.
    """
    if not differences.numel():
        return {}
    # NumPy is several times faster than PyTorch here, for millions of tokens.
    values = differences.numpy()
    finite = values[np.isfinite(values)].astype(np.float64)
    figures = dict.fromkeys(("mean", "p99", "max", "far"), math.nan)
    if len(finite):
        index = max(1, round(0.99 * len(finite))) - 1
        figures = {
            "mean": float(torch.from_numpy(finite).mean()),
            "p99": float(np.partition(finite, index)[index]),
            "max": float(finite.max()),
            "far": int(np.count_nonzero(finite > FAR)) / len(finite),
        }
    if len(finite) < differences.numel():
        figures["not_finite"] = differences.numel() - len(finite)
    return {f"logprob_gap/{name}": value for name, value in figures.items()}


def correction_note(module: TrainedModule) -> str:
    """Returns a sentence on how the loss is, or could be, corrected for the log-prob mismatch.

    It is "" for a loss without advantages, since the importance weights multiply the advantages. It
    is also "" for a loss whose ratio already uses the engine's log-probs.
    """
    if not getattr(module, "uses_advantages", True):
        return ""
    if getattr(module, "tis_cap", None) is not None:
        return "Importance weights correct for it."
    if getattr(module, "old_logprobs", None) == "engine":
        return ""
    return "To correct for it, set algo.tis_cap=2."


def describe_mismatch(figures: dict[str, float], cause: str, limit: float, note: str = "") -> str:
    """Returns one log line that describes the log-prob mismatch.

    The arguments are the result of `mismatch_figures`, the likely cause, the allowed mean
    difference, and the result of `correction_note`.
    """
    mean, p99, largest, far = (figures[f"logprob_gap/{n}"] for n in ("mean", "p99", "max", "far"))
    if num_broken := figures.get("logprob_gap/not_finite"):
        return f"Engine and trainer cannot be compared: {num_broken} log-probs are not finite."
    is_equal = mean <= OTHER_KERNELS
    verb = "agree on" if is_equal else "differ a little in" if mean <= limit else "differ in"
    message = (
        f"Engine and trainer {verb} the log-probs of the same tokens: mean difference {mean:.2g},"
        f" p99 {p99:.2g}, max {largest:.2g} nats, {100 * far:.3g}% of tokens over {FAR}."
    )
    if is_equal:
        return message
    correctable = cause.startswith(("precision", "the sampling", "the temperature"))
    return f"{message} Likely cause: {cause}. {note if correctable else ''}".rstrip()


class LogprobCheck(Callback):
    """A callback that checks the engine against the trainer at the beginning of a run.

    It compares their log-probs at the start and in the first rollout step, and tests whether that
    step's tokens were sampled from the policy. It logs a line for each of the two checks of that
    step. The comparison at the start is only stored, in `MismatchMonitor.probe`.

    Attributes:
        sample: the responses collected for the sampling test; None if no test is due.
        sampling_result: the result of the latest sampling test.
    """

    done = True
    sample: sampling.TokenSample | None = None
    sampling_result: sampling.SamplingResult | None = None

    def begin(
        self,
        monitor: MismatchMonitor,
        module: TrainedModule,
        engine: Engine,
        prompts: Sequence[Prompt],
        is_new: bool,
        on_device: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        """Compares engine and trainer on a few prompts, before any response is generated.

        Args:
            is_new: whether the next rollout step is the run's first.
            on_device: see `probe_mismatch`.
        """
        monitor.probe = causes.probe_mismatch(module, engine, prompts, on_device=on_device)
        self.done = not is_new

    def report(
        self, monitor: MismatchMonitor, module: TrainedModule, print_line: Callable[[str], None]
    ) -> None:
        """Prints the log-prob difference of the first rollout step that has responses."""
        if self.done:
            return
        self.done = monitor.rollouts is None or len(monitor.rollouts) > 0
        # After empty steps, these responses may come from older weights.
        if monitor.rollouts is not None and monitor.rollouts.lag:
            return
        if figures := monitor.figures():
            cause = "" if monitor.mean <= OTHER_KERNELS else monitor.find_cause(module)
            limit = monitor.allowed_mean(first=True)
            print_line(describe_mismatch(figures, cause, limit, correction_note(module)))

    def check_sampling(
        self, monitor: MismatchMonitor, module: TrainedModule, engine: Engine, max_tokens: int
    ) -> str | None:
        """Tests whether the tokens in `sample` were sampled from the policy.

        Returns a line for the log if they pass. All ranks must call it.

        Args:
            max_tokens: the maximum number of tokens in a microbatch.

        Raises:
            UserError: the tokens were not sampled from the policy. It is raised on every rank.
        """
        assert self.sample is not None, "no test is due"
        rows = self.sample.rows
        result = sampling.summarize(sampling.score_sample(module, rows, max_tokens))
        is_sound = not result.is_significant or (
            result.fits_engine and monitor.allows_deviation(module, rows, abs(result.deviation))
        )
        self.sample = None
        self.sampling_result = result
        if is_sound:
            return sampling.describe_fit(result)
        method = capabilities(engine).speculative_method
        fail_check(sampling.describe_bias(result, module.temperature, method))
        return None
