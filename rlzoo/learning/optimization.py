"""Optimizer steps: schedules, the clipping limit, skipped updates, means of the loss's metrics."""

import logging
import math
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from rlzoo.errors import UserError
from rlzoo.logs.ledger import Ledger
from rlzoo.models.gather import HALF, lost_update_fraction
from rlzoo.types import OptimizerFactory, SchedulerFactory
from rlzoo.utils.ranks import all_gather
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.values import LearningRate

log = logging.getLogger(__name__)

# A schedule of torch or transformers may set an absolute learning rate through these arguments.
ABSOLUTE_RATES = ("max_lr", "min_lr", "eta_min", "lr_end", "swa_lr", "scheduler_specific_kwargs")

# Learning-rate schedules take their total number of updates through one of these arguments.
LENGTHS = ("num_training_steps", "T_max", "total_steps", "total_iters")
# The names of schedule functions in transformers.
POLYNOMIAL = "get_polynomial_decay_schedule_with_warmup"
MIN_LR_COSINE = "get_cosine_with_min_lr_schedule_with_warmup"
# rlzoo first warns of zero gradients after this many consecutive updates with a gradient of 0.
EMPTY_WARNING = 10
# Rounding may swallow the updates of at most this fraction of the weights.
MAX_LOST = 0.5


def get_constant_schedule_with_warmup(
    optimizer: Optimizer, num_warmup_steps: int, last_epoch: int = -1
) -> LambdaLR:
    """The default schedule: a linear warm-up, then a constant learning rate.

    It equals the schedule of this name in transformers. Importing that one also imports peft,
    bitsandbytes and Inductor where they are installed, which takes two seconds.

    Args:
        num_warmup_steps: the number of updates until the full learning rate is reached.
        last_epoch: the index of the last update that was made, as in `LambdaLR`.
    """
    return LambdaLR(optimizer, partial(warmup_factor, num_warmup_steps), last_epoch)


def warmup_factor(num_warmup_steps: int, update: int) -> float:
    return update / num_warmup_steps if update < num_warmup_steps else 1.0


def is_relative(scheduler: SchedulerFactory | None) -> bool:
    """Returns True if a schedule is known to just multiply the optimizer's learning rate.

    A schedule that sets an absolute rate, such as `max_lr`, does not.
    """
    if scheduler is None:
        return True
    factory = scheduler if isinstance(scheduler, partial) else partial(scheduler)
    if factory.func is get_constant_schedule_with_warmup:
        return True
    package = str(getattr(factory.func, "__module__", "")).partition(".")[0]
    names_rate = any(factory.keywords.get(name) for name in ABSOLUTE_RATES)
    return package in ("torch", "transformers") and not names_rate


def for_auto_lr(scheduler: SchedulerFactory) -> SchedulerFactory:
    """Makes the polynomial schedule end at 0, unless the user has set `lr_end`.

    Its default of 1e-7 is a tenth of the rate at which `lr=auto` starts, so it would end at a tenth
    of any later peak.
    """
    factory = scheduler if isinstance(scheduler, partial) else partial(scheduler)
    if getattr(factory.func, "__name__", "") != POLYNOMIAL:
        return scheduler
    return partial(factory.func, *factory.args, **{"lr_end": 0.0} | factory.keywords)


def with_lr(optimizer: OptimizerFactory, lr: LearningRate) -> OptimizerFactory:
    """Returns an optimizer factory that uses the learning rate `lr`.

    Raises:
        UserError: the optimizer has another learning rate, or takes none.
    """
    # A `functools.partial` may already set a learning rate.
    own = getattr(optimizer, "keywords", {}).get("lr", lr)
    if own != lr:
        raise UserError(f"lr={lr}, but the optimizer has lr={own}. Set only one of them.")
    try:
        call_signature(optimizer).bind_partial([], lr=lr)
    except TypeError:
        raise UserError(
            f"lr={lr}, but the function that builds the optimizer has no argument lr. Set the"
            " learning rate in that function, or pass a class such as optimizer=torch.optim.AdamW."
        ) from None
    return partial(cast(Callable[..., Optimizer], optimizer), lr=lr)


def peak_lr(group: dict[str, Any]) -> float:
    """Returns a parameter group's learning rate before the schedule's factor is applied."""
    return float(group.get("max_lr", group.get("initial_lr", group["lr"])))


def build_schedule(factory: Callable[[Optimizer], Any], optimizer: Optimizer) -> Any:
    """Builds a schedule whose first update has a learning rate above 0.

    A warm-up of transformers multiplies the learning rate of update n (from 0) by n / steps, so
    that the first update changes nothing. Here the factor is (n + 1) / steps.
    """
    schedule = factory(optimizer)
    if (end := cosine_end(factory)) is not None:
        schedule.lr_lambdas = [partial(held_factor, x, end) for x in schedule.lr_lambdas]
    if isinstance(schedule, LambdaLR) and all(factor(0) == 0 for factor in schedule.lr_lambdas):
        return ShiftedSchedule(optimizer, schedule.lr_lambdas)
    return schedule


def cosine_end(factory: Callable[[Optimizer], Any]) -> int | None:
    """Returns the update at which a cosine schedule reaches its minimum learning rate.

    Returns None unless `factory` is a `functools.partial` of transformers' `MIN_LR_COSINE` with
    half a cycle. SFT's default schedule on the command line is one.

    transformers lets this cosine rise again. But a run ends only after a whole step, so it may
    exceed `limits.max_updates`, which is the length of the schedule.
    """
    if not isinstance(factory, partial):
        return None
    settings = factory.keywords
    is_cosine = getattr(factory.func, "__name__", None) == MIN_LR_COSINE
    if not is_cosine or settings.get("num_cycles", 0.5) != 0.5:
        return None
    # A missing `num_training_steps` is reported by `check_schedule_length`, not here.
    if settings["num_training_steps"] is None:
        return None
    end: int = max(settings["num_training_steps"], settings["num_warmup_steps"] + 1)
    return end


def held_factor(factor: Callable[[int], float], end: int, update: int) -> float:
    """Returns the learning-rate multiplier of an update. It stays constant after `end`."""
    return factor(min(update, end))


class ShiftedSchedule(LambdaLR):
    """A schedule that shifts the warm-up by one update, so the first learning rate is not 0."""

    def __init__(self, optimizer: Optimizer, factors: Sequence[Callable[[int], float]]) -> None:
        super().__init__(optimizer, [partial(shifted_factor, factor) for factor in factors])


def shifted_factor(factor: Callable[[int], float], update: int) -> float:
    """Returns an update's learning-rate multiplier, with the warm-up advanced by one step."""
    return max(factor(update), factor(update + 1))


def advance_schedule(schedule: Any, updates: int) -> None:
    """Moves a new schedule forward by a number of updates."""
    # torch warns if a schedule steps before the optimizer has.
    with warnings.catch_warnings(action="ignore"):
        for _ in range(updates):
            schedule.step()


def check_schedule_length(scheduler: Any) -> None:
    """Raises a UserError if a schedule's total number of updates is None.

    Such a schedule would fail after its warm-up.
    """
    # A `functools.partial` holds its arguments in `keywords`.
    settings = getattr(scheduler, "keywords", {})
    for key in LENGTHS:
        if key in settings and settings[key] is None:
            raise UserError(
                f"algo.scheduler.{key} is null, but this schedule needs the number of updates. Set"
                " it, or set limits.max_updates, which it defaults to. For a constant learning"
                " rate, use algo.scheduler=null."
            )


def learning_rates(schedule: Any, updates: int) -> list[float]:
    """Steps through a schedule and returns the learning rate of each update.

    Raises a ValueError with the number of updates if the schedule ends too early.
    """
    rates: list[float] = []
    with warnings.catch_warnings(action="ignore"):
        for _ in range(updates):
            rates.append(float(schedule.optimizer.param_groups[0]["lr"]))
            try:
                schedule.step()
            except ValueError as error:
                # OneCycleLR raises when it is stepped beyond its length.
                raise ValueError(f"ends after {len(rates) - 1:,} updates") from error
    return rates


def schedule_problem(rates: Sequence[float], lr: float) -> str | None:
    """Describes what is wrong with a schedule's learning rates, or returns None if nothing is.

    `rates` has the rate of each update, and `lr` is the configured learning rate.
    """
    peak = max(rates)
    if peak < lr / 10:
        return f"the learning rate never exceeds {peak:.2g} (lr={lr:.2g}): the warm-up is too long"
    lowest = min(range(rates.index(peak), len(rates)), key=rates.__getitem__)
    if rates[lowest] < peak / 10 and max(rates[lowest:]) > 2 * rates[lowest]:
        minimum = f"{rates[lowest]:.2g} at update {lowest + 1:,}"
        return f"the learning rate falls to {minimum} and rises again"
    if zeros := sum(rate == 0 for rate in rates):
        return f"the learning rate is 0 in {zeros:,} of them, so those updates have no effect"
    return None


@dataclass
class UpdateWatch:
    """Decides which updates are skipped.

    A skipped update leaves the weights, Adam's state and the schedule unchanged.
    """

    # The run stops after more than this many consecutive updates with a non-finite gradient.
    max_skipped: int
    skipped: str | None = None  # why the last update was skipped; None if it was applied
    # The gradient norms before clipping, by parameter group. There is one entry for each update
    # that was applied since metrics were last logged.
    grad_norms: list[dict[str, float]] = field(default_factory=list)
    # The learning rate of the last applied update. It is reset to None once it has been logged.
    lr: float | None = None
    skips_in_a_row: int = 0
    empty_in_a_row: int = 0

    def check(self, norms: dict[str, float], divisor: float, ledger: Ledger) -> str | None:
        """Records an update, and returns the reason to skip it, or None to apply it.

        The result is the same on every rank.

        Args:
            norms: the norm of each parameter group's averaged gradient, before clipping.
            divisor: the denominator of the update's loss; 0 if the update trains on no token.

        Raises:
            UserError: more than `max_skipped` gradients in a row were not finite.
        """
        self.skipped = skip_reason(sum(norms.values()), divisor)
        ledger.record_update(self.skipped)
        if self.skipped is None:
            self.grad_norms.append(norms)
            self.skips_in_a_row = self.empty_in_a_row = 0
        elif self.skipped == "empty":
            self.empty_in_a_row += 1
            self.warn_if_empty()
        else:
            self.skips_in_a_row += 1
        if self.skips_in_a_row > self.max_skipped:
            raise UserError(
                f"{self.skips_in_a_row} updates in a row had a non-finite gradient"
                f" (algo.max_skipped_updates={self.max_skipped}). Resume the last checkpoint with a"
                " lower algo.optimizer.lr and resume=weights, or look for NaN or inf rewards or"
                " log-probs in rollouts/."
            )
        return self.skipped

    def take_lr(self, optimizer: Optimizer) -> float:
        """Returns the learning rate to log, which is that of the last update.

        If there was no update since the last call, it is that of the next update.
        """
        lr = self.lr
        self.lr = None
        return float(optimizer.param_groups[0]["lr"]) if lr is None else lr

    def warn_if_empty(self) -> None:
        """Logs a warning after 10, 20, 40, 80, ... consecutive updates with a zero gradient."""
        warnings_due, rest = divmod(self.empty_in_a_row, EMPTY_WARNING)
        if rest == 0 and warnings_due.bit_count() == 1:
            log.warning(
                f"{self.empty_in_a_row} updates in a row were skipped because their gradient is 0."
                ' See the log lines that begin with "no signal" for the reason, and rollouts/ for'
                " the responses. Skipped updates do not count towards limits.max_updates."
            )


def warn_of_lost_updates(optimizer: Optimizer) -> None:
    """Warns if the learning rate is so small that half-precision weights round updates away."""
    if getattr(optimizer, "clips_and_skips", False):
        # No warning is needed, since DeepSpeed updates a float32 copy of the weights.
        return
    for group in optimizer.param_groups:
        lr = peak_lr(group)
        half = [p for p in group["params"] if p.dtype in HALF]
        if (lost := lost_update_fraction(half, lr)) > MAX_LOST:
            dtype = str(half[0].dtype).removeprefix("torch.")
            log.warning(
                f"Updates with lr={lr:g} are rounded to 0 for {lost:.0%} of the"
                f" {group.get('name', 'policy')}'s weights, which are {dtype}. Set"
                " model.dtype=float32 and trainer.precision=bf16-mixed."
            )


def clip_limit(value: float | None, algorithm: object = None) -> float:
    """Returns the gradient norm at which a parameter group is clipped.

    The limit is infinite for null, 0 and negative values, which would reverse the gradient. Raises
    a UserError for any way of clipping other than by norm.
    """
    if algorithm is not None and str(getattr(algorithm, "value", algorithm)) != "norm":
        raise UserError(
            f"trainer.gradient_clip_algorithm={algorithm} is not supported: gradients are clipped"
            " by the norm of each parameter group. Set it to norm or null."
        )
    return value if value is not None and value > 0 else math.inf


def skip_reason(grad_norm: float, divisor: float) -> str | None:
    """Returns why an update must be skipped: "empty", "non_finite", or None.

    An update is empty if its gradient or its divisor is 0, as when the rewards within every group
    are equal. Adam's momentum and weight decay would still change the weights.
    """
    if divisor == 0 or grad_norm == 0:
        return "empty"
    return None if math.isfinite(grad_norm) else "non_finite"


class WeightedMeans:
    """Accumulates a weighted mean for each metric name, such as a loss metric's token mean.

    Each is a float64 weighted sum and a float64 sum of weights, so that a NaN stays visible and
    weights always count (torchmetrics' MeanMetric, 1.9.0, drops one or ignores the other). A name
    stays after `reset`. Ranks and microbatches may have different names; a name that one lacks has
    no weight there.
    """

    def __init__(self) -> None:
        # Each name maps to [2] float64: its weighted sum and its sum of weights.
        self._sums: dict[str, Tensor] = {}

    def update(self, sums: dict[str, Tensor], weight: Tensor) -> None:
        """Adds one microbatch's weighted sums to the running means.

        Args:
            sums: name -> [] weighted sum, not a mean.
            weight: [] the sum of weights, which all of `sums` share. With 0, no mean changes.
        """
        weight = weight.detach().double()
        for name, weighted_sum in sums.items():
            value = torch.as_tensor(weighted_sum, device=weight.device).detach().double()
            added = torch.stack([torch.where(weight != 0, value, 0.0), weight])
            self._sums[name] = self._sums[name] + added if name in self._sums else added

    def compute(self) -> dict[str, float]:
        """Returns the means over all ranks, sorted by name. All ranks must call it.

        A name whose weights sum to 0 gets NaN.
        """
        names = list(self._sums)
        sums = torch.stack([self._sums[name] for name in names]).tolist() if names else []
        ranks = all_gather(dict(zip(names, sums, strict=True)))
        means = {}
        for name in sorted({name for rank in ranks for name in rank}):
            by_rank = [rank.get(name, [0.0, 0.0]) for rank in ranks]
            total, weight = torch.tensor(by_rank, dtype=torch.float64).sum(0)
            means[name] = float(total / weight)
        return means

    def copy(self) -> WeightedMeans:
        means = WeightedMeans()
        # A shallow copy is enough, since `update` never changes a tensor in place.
        means._sums = dict(self._sums)
        return means

    def reset(self) -> None:
        self._sums = {name: torch.zeros_like(sums) for name, sums in self._sums.items()}
