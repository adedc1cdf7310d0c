"""Compares the log-probs of trainer and engine. `causes.py` finds the reason for a difference.

Both score the same tokens with the same weights, so that they should differ by rounding alone.
Tokens that older weights or another model have sampled are left out. Equal log-probs do not show
how the tokens were chosen: `sampling.py` tests that.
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

SAME = 1e-5  # nats a token; up to this, the engine's log-probs replace the trainer's
FAR = 0.1  # nats a token; larger differences are counted, and a larger mean can stop a run
LATER_FACTOR = 5.0  # a later step's mean difference may be so many times the first one's


@dataclass(eq=False)
class MismatchMonitor:
    """|trainer - engine| log-probs of each rollout step."""

    limit: float | Literal["auto"]  # `algo.max_logprob_gap`, mean nats a token
    first: float | None = None  # mean of the run's first rollout step, nats; None before it
    probe: Probe | None = None  # from the run's start; None without `callbacks.logprob_check`
    # With `max_staleness`, timing decides how many tokens of a step are new, and there may be too
    # few for a limit. `WeightSync` then applies the limit after each sync.
    is_asynchronous: bool = False

    def __post_init__(self) -> None:
        self.rounding = 0.0  # nats a token that rounding explains, once a step has needed it
        self.has_warned = False
        self.begin()

    def begin(self, rollouts: Rollouts | None = None) -> None:
        """Starts a rollout step."""
        self.rollouts = rollouts
        self.has_scores = False
        self.logprobs: list[Tensor] = []  # [2, tokens] each: trainer and engine, of this rank
        self.num_broken = [0, 0]  # non-finite log-probs of trainer and engine, of all ranks
        self._figures: dict[str, float] | None = None

    def add(self, trainer_logprobs: Tensor, engine_logprobs: Tensor) -> None:
        """Adds some tokens."""
        self.logprobs.append(torch.stack([trainer_logprobs, engine_logprobs]).float().cpu())
        self._figures = None

    def truncate(self, count: int) -> None:
        """Keeps the tokens of the first calls of `add` alone."""
        del self.logprobs[count:]
        self._figures = None

    def compare_scores(self, module: TrainedModule, indices: Iterable[int]) -> None:
        """Compares the step's rollouts at some indices, whose `old_logprobs` were computed.

        Raises:
            UserError: the difference is over the limit; on every rank, as below.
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
        """Compares a microbatch whose `old_logprobs` come from the training pass.

        Only the first update has the weights that sampled, and if the others were scored, their
        tokens suffice. The last microbatch of its part checks the limit.
        """
        if update.index > 0 or self.has_scores:
            return
        mask = batch.response_mask & ~batch.given_mask
        if hasattr(batch, "token_ages"):
            mask = mask & (batch.token_ages == 0)
        self.add(batch.old_logprobs[mask], batch.engine_logprobs[mask])
        lora = lora_of(module.policy)
        has_dropout = lora is not None and lora["dropout"] > 0  # which changes log-probs
        if is_last and update.is_last_part and self.comparable and not has_dropout:
            self.check(module)

    def is_exact(self, rollouts: Rollouts) -> bool:
        """Whether the engine's log-probs of a later rollout step can replace the trainer's: both
        compute in float32, in one process, and agreed on the run's first step."""
        if self.first is None or self.probe is None or rollouts.is_first:
            return False
        if rollouts.has_old_tokens or self.is_asynchronous:  # then as in a replay, in every step
            return False
        return self.first <= SAME and self.probe.in_process and rollouts.comparable

    def check(self, module: TrainedModule) -> None:
        """Raises a UserError, on every rank, if the difference is over the limit; collective."""
        if self.is_asynchronous and self.rollouts is not None and self.rollouts.has_old_tokens:
            return
        if not self.exceeds_limit(self.is_first):
            return
        trainer, engine = self.num_broken
        if trainer or engine:
            formats = "" if self.probe is None else f" ({self.probe.formats})"
            raise UserError(
                f"{'The policy' if trainer else 'The engine'}'s log-probs are not finite (tokens:"
                f" trainer {trainer}, engine {engine}). Activations exceed the range of their"
                f" number format{formats}: set model.dtype=float32 or bfloat16,"
                " trainer.precision=32-true or bf16-mixed, and give the engine the same format."
            )
        if self.has_warned:
            return
        if self.limit == "auto":
            self.measure_rounding(module)
        if self.exceeds_limit(self.is_first):
            fail_check(self.describe_failure(module))
            self.has_warned = True

    def measure_rounding(self, module: TrainedModule) -> None:
        """Sets `rounding` from a few responses of the step; collective."""
        test = causes.rollout_test(module, self.rollouts, self.probe)
        if test is not None:
            self.rounding = max(all_gather(test.limit(self.mean)))

    def allows_deviation(
        self, module: TrainedModule, rows: Sequence[BatchRow], deviation: float
    ) -> bool:
        """Whether rounding, a limit that the user has set, or older weights explain a deviation of
        the engine's distribution from the trainer's, in nats a token of some rows; collective."""
        if not self.comparable or (self.limit != "auto" and deviation <= self.limit):
            return True
        test = causes.rows_test(module, causes.spread(rows), self.probe)
        limit: float = max(all_gather(test.limit(deviation)))
        return deviation <= limit

    def describe_failure(self, module: TrainedModule) -> str:
        """The message of a step whose mean is over the limit; collective."""
        since = ""
        if not self.is_first and self.first is not None:
            since = (
                f" In the first rollout step it was {self.first:.2g}. Only the weights have changed"
                " since: check the weight sync and, on a GPU, engine.sleep_level."
            )
        return (
            f"The engine's log-probs differ from the trainer's by {self.mean:.3g} nats a token on"
            f" average, and the limit is {self.allowed_mean(self.is_first):.3g}"
            f" (algo.max_logprob_gap={self.limit}): the policy would be trained on another"
            f" model's rollouts.{since} Likely cause: {self.find_cause(module)}."
        )

    @property
    def mean(self) -> float:
        """Mean difference of the rollout step, nats a token; collective as `figures`."""
        return self.figures()["logprob_gap/mean"]

    def find_cause(self, module: TrainedModule) -> str:
        """The likely cause of the difference; collective."""
        return causes.find_cause(module, self.rollouts, self.mean, self.probe)

    def metrics(self) -> dict[str, float]:
        """Columns of the rollout step, with "lag/" before them if the weights have changed since
        the responses were generated; collective as `figures`."""
        prefix = "lag/" if self.rollouts is not None and self.rollouts.lag else ""
        return {f"{prefix}{name}": value for name, value in self.figures().items()}

    @property
    def comparable(self) -> bool:
        """Whether an engine of this run sampled the step with the weights in training."""
        return self.rollouts is not None and self.rollouts.comparable

    def figures(self) -> dict[str, float]:
        """`mismatch_figures` over all ranks; collective if tokens were added since the last call,
        which must be so on all ranks or none."""
        if self._figures is None:
            of_rank = torch.cat([torch.zeros(2, 0), *self.logprobs], dim=1)
            logprobs = torch.cat(all_gather(of_rank.detach()), dim=1)
            self.num_broken = [int(np.count_nonzero(x)) for x in ~np.isfinite(logprobs.numpy())]
            self._figures = mismatch_figures((logprobs[0] - logprobs[1]).abs())
        return self._figures

    @property
    def is_first(self) -> bool:
        """Whether this is the run's first rollout step."""
        return self.rollouts is None or self.rollouts.is_first

    def allowed_mean(self, first: bool) -> float:
        """The largest mean that does not stop the run; see `exceeds_limit`."""
        limit = max(FAR, self.rounding) if self.limit == "auto" else self.limit
        if first:
            return limit
        # Checkpoints of old versions have no first mean.
        return max(limit, math.inf if self.first is None else LATER_FACTOR * self.first)

    def exceeds_limit(self, first: bool) -> bool:
        """Whether the step's mean is over the limit; collective as `figures`.

        Args:
            first: see `is_first`. A later step must also exceed LATER_FACTOR times the first one's
                mean. Non-finite log-probs of the trainer count on the first step alone: later,
                `algo.max_skipped_updates` handles them.
        """
        mean = self.figures().get("logprob_gap/mean")
        if mean is None:
            return False
        limit = self.allowed_mean(first)
        trainer, engine = self.num_broken
        if mean > limit or (trainer + engine > 0 if first else engine > trainer):
            return True
        if self.first is None and not math.isnan(mean):
            self.first = mean
        return False


def mismatch_figures(differences: Tensor) -> dict[str, float]:
    """Mean, 99th percentile, maximum and the share of tokens over 0.1 nats; {} without tokens.

    Non-finite differences are excluded and, if there are any, counted as `not_finite`.
    """
    if not differences.numel():
        return {}
    values = differences.numpy()  # NumPy takes a fraction of the time for millions of tokens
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
    """Returns what corrects a loss for the engine, or could. It is "" for a loss without
    advantages, which importance weights multiply, and for one whose ratio is to the engine."""
    if not getattr(module, "uses_advantages", True):
        return ""
    if getattr(module, "tis_cap", None) is not None:
        return "Importance weights correct for it."
    if getattr(module, "old_logprobs", None) == "engine":
        return ""
    return "algo.tis_cap=2 corrects for it."


def describe_mismatch(figures: dict[str, float], cause: str, limit: float, note: str = "") -> str:
    """Returns one line for the log, from `mismatch_figures`, the likely cause, the allowed mean,
    and the `correction_note`."""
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
    """Compares engine and trainer at the start and on the first rollout step, tests how the tokens
    of that step were sampled, and logs a line for each.

    Attributes:
        sample: the responses that wait for the test; None if no test is due.
        sampling_result: of the latest test.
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
        """Compares both on a few prompts, before any response is generated.

        Args:
            is_new: whether the first rollout step follows.
            on_device: see `probe_mismatch`.
        """
        monitor.probe = causes.probe_mismatch(module, engine, prompts, on_device=on_device)
        self.done = not is_new

    def report(
        self, monitor: MismatchMonitor, module: TrainedModule, print_line: Callable[[str], None]
    ) -> None:
        """Prints the difference on the first rollout step that has responses."""
        if self.done:
            return
        self.done = monitor.rollouts is None or len(monitor.rollouts) > 0
        if figures := monitor.metrics():
            cause = "" if monitor.mean <= OTHER_KERNELS else monitor.find_cause(module)
            limit = monitor.allowed_mean(first=True)
            print_line(describe_mismatch(figures, cause, limit, correction_note(module)))

    def check_sampling(
        self, monitor: MismatchMonitor, module: TrainedModule, engine: Engine, max_tokens: int
    ) -> str | None:
        """Tests the tokens of `sample`, and returns a line for the log if they pass; collective.

        Args:
            max_tokens: of a microbatch.

        Raises:
            UserError: they are not sampled from the policy; on every rank.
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
