"""What an algorithm, a sampler or a callback logs in methods that Lightning does not know."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any, NamedTuple

import torch
from lightning import LightningModule
from torch import Tensor
from torchmetrics import Metric

from rlzoo.errors import UserError
from rlzoo.logs.metric_states import MetricState, compute_and_reset, load_state, save_state
from rlzoo.utils.ranks import all_gather

REDUCTIONS = ("mean", "sum", "min", "max")


@dataclass
class Logged:
    """A call of `self.log`, with Lightning's names of its options."""

    value: Tensor | float  # a tensor stays on its device until the step ends
    prog_bar: bool
    logger: bool
    on_step: bool
    on_epoch: bool
    reduce_fx: str
    sync_dist: bool
    batch_size: int


class LoggedMetric(NamedTuple):
    """A call of `self.log` with a metric of torchmetrics, whose value is computed later."""

    metric: Metric
    call: Logged


class StepMetrics:
    """Reduces the calls of `self.log` in a rollout step to one value for each name.

    Lightning only accepts `self.log` in its own hooks, and there a later call replaces an earlier
    one. But advantages are computed while Lightning waits for a batch, and a loss is computed for
    each microbatch of each rank.
    """

    def __init__(self) -> None:
        self.calls: dict[str, list[Logged]] = defaultdict(list)
        self.metrics: dict[str, LoggedMetric] = {}  # of this rollout step
        self.epoch_metrics: dict[str, LoggedMetric] = {}  # with `on_epoch`
        self.epoch_states: dict[str, list[MetricState]] = defaultdict(list)
        self.is_active = False  # whether `self.log` comes here, and not to Lightning
        self.is_in_microbatch = False
        self.is_validating = False
        self.computed: list[Metric] = []  # in the hooks of a validation

    @contextmanager
    def recording(self, discard: bool = False, microbatch: bool = False) -> Iterator[None]:
        """Takes the calls of `self.log` within the block.

        Args:
            discard: undoes them, since the block computes something that is no part of the step.
            microbatch: whether each rank has its own data in the block.
        """
        was_active = self.is_active
        was_in_microbatch = self.is_in_microbatch
        undo = self.mark() if discard else None
        self.is_active = True
        self.is_in_microbatch = microbatch
        try:
            yield
        finally:
            self.is_active = was_active
            self.is_in_microbatch = was_in_microbatch
            if undo is not None:
                undo()

    @contextmanager
    def recording_validation(self) -> Iterator[None]:
        """Takes the calls in hooks of a validation. As in Lightning, each validation has its own
        value, and resets the metrics of torchmetrics that it has logged."""
        self.is_validating = True
        try:
            with self.recording():
                yield
        finally:
            self.is_validating = False
            while self.computed:
                self.computed.pop().reset()

    def record(
        self,
        name: str,
        value: Any,
        prog_bar: bool = False,
        logger: bool | None = None,
        on_step: bool | None = None,
        on_epoch: bool | None = None,
        reduce_fx: Any = "mean",
        *,
        sync_dist: bool = False,
        batch_size: int | None = None,
        **unused: Any,
    ) -> None:
        """Takes the arguments of `LightningModule.log`."""
        reduction = getattr(reduce_fx, "__name__", reduce_fx).lower().replace("avg", "mean")
        if reduction not in REDUCTIONS:
            raise UserError(
                f"self.log({name!r}, reduce_fx={reduction}): use one of {', '.join(REDUCTIONS)}."
            )
        if self.is_validating:  # the epoch of a validation is the row of this rollout step
            on_step = True
            on_epoch = False
            if isinstance(value, Metric):
                self.computed.append(value)
                value = value.compute()
        call = Logged(
            value=math.nan if isinstance(value, Metric) else as_scalar(name, value),
            prog_bar=prog_bar,
            logger=logger is not False,
            on_step=on_step is not False,
            on_epoch=bool(on_epoch) or on_step is False,
            reduce_fx=reduction,
            sync_dist=sync_dist,
            batch_size=batch_size or 1,
        )
        if isinstance(value, Metric):
            call.sync_dist = sync_dist or (self.is_in_microbatch and value.sync_on_compute)
            self.metrics[name] = LoggedMetric(value, call)
        else:
            self.calls[name].append(call)

    def mark(self) -> Callable[[], None]:
        """A function that undoes the later calls, and the updates of the metrics that they log."""
        counts = {name: len(calls) for name, calls in self.calls.items()}
        metrics = dict(self.metrics)
        states = [(metric, save_state(metric)) for metric, _ in metrics.values()]

        def undo() -> None:
            kept = {name: self.calls[name][:count] for name, count in counts.items()}
            self.calls = defaultdict(list, kept)
            for metric, _ in self.metrics.values():
                metric.reset()
            for metric, state in states:
                load_state(metric, state)
            self.metrics = dict(metrics)

        return undo

    def take(self) -> dict[str, Logged]:
        """The value of each name over the calls of all ranks since the last time; collective."""
        own = {name: reduce_calls(calls) for name, calls in self.calls.items()}
        own_states = {name: (call, save_state(x)) for name, (x, call) in self.metrics.items()}
        self.calls.clear()
        by_name: dict[str, list[Logged]] = defaultdict(list)
        states: dict[str, list[MetricState]] = defaultdict(list)
        for rank_calls, rank_states in all_gather((own, own_states)):
            for name, call in rank_calls.items():
                by_name[name].append(call)
            for name, (call, state) in rank_states.items():
                if call.sync_dist or name not in states:  # what ranks share counts once
                    states[name].append(state)
                    if call.on_epoch:
                        self.epoch_states[name].append(state)
        values = {name: reduce_ranks(calls) for name, calls in by_name.items()}
        return values | self.take_metrics(states)

    def take_metrics(self, states: dict[str, list[MetricState]]) -> dict[str, Logged]:
        """The step's values of the metrics. `report_epoch` computes those of the epoch."""
        self.epoch_metrics |= {name: x for name, x in self.metrics.items() if x.call.on_epoch}
        values = compute_metrics(self.metrics, states)
        self.metrics.clear()
        return {name: replace(call, on_epoch=False) for name, call in values.items()}

    def report(self, module: LightningModule) -> dict[str, float]:
        """Ends a rollout step within a hook of Lightning; collective.

        Returns:
            The columns for the step's row. Lightning gets the values that are no columns, and
            reduces those with `on_epoch` over the epoch.
        """
        columns = {}
        for name, call in self.take().items():
            value = float(call.value)
            if call.on_step and call.logger:
                columns[name] = value
            if call.on_step:  # not by `module.log`, which refuses on_step at the end of an epoch
                module.trainer.callback_metrics[name] = torch.tensor(value)
            if call.on_step and call.prog_bar:
                module.trainer.progress_bar_metrics[name] = value
            if call.on_epoch:
                log_on_epoch(module, name, call)
        return columns

    def report_epoch(self, module: LightningModule) -> None:
        """Logs the metrics with `on_epoch`, computed over all steps of the epoch; collective."""
        for name, call in compute_metrics(self.epoch_metrics, self.epoch_states).items():
            log_on_epoch(module, name, call)
        self.epoch_metrics.clear()
        self.epoch_states.clear()


def log_on_epoch(module: LightningModule, name: str, call: Logged) -> None:
    module.log(
        f"{name}_epoch" if call.on_step else name,
        float(call.value),
        prog_bar=call.prog_bar,
        logger=None if call.logger else False,
        on_step=False,
        on_epoch=True,
        reduce_fx=call.reduce_fx,
        batch_size=call.batch_size,
    )


def compute_metrics(
    metrics: dict[str, LoggedMetric], states: dict[str, list[MetricState]]
) -> dict[str, Logged]:
    """The values of the metrics that any rank has logged; collective if there are any.

    Args:
        metrics: those of this rank, which are reset.
        states: of all ranks.
    """
    if not states:
        return {}
    own = {}
    for name, (metric, call) in metrics.items():
        value = as_scalar(name, compute_and_reset(metric, states[name]))
        own[name] = replace(call, value=float(value))
    return {name: call for of_rank in all_gather(own) for name, call in of_rank.items()}


def as_scalar(name: str, value: Any) -> Tensor | float:
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.detach().clone()
    if isinstance(value, Real):
        return float(value)
    found = f"has shape {[*value.shape]}" if hasattr(value, "shape") else f"is {value!r}"
    raise UserError(
        f"self.log({name!r}, ...) takes one number, but the value {found}. Log its mean(), or each"
        " of its numbers under a name of its own."
    )


def reduce_calls(calls: Sequence[Logged]) -> Logged:
    """One call in place of several; `batch_size` weights a mean."""
    values = [float(call.value) for call in calls]
    size = sum(call.batch_size for call in calls)
    reduction = calls[0].reduce_fx
    if reduction == "mean":
        value = sum(float(call.value) * call.batch_size for call in calls) / size
    elif reduction == "sum":
        value = sum(values)
    else:
        value = min(values) if reduction == "min" else max(values)
    return replace(calls[0], value=value, batch_size=size)


def reduce_ranks(calls: Sequence[Logged]) -> Logged:
    """Reduces over ranks. A sum needs `sync_dist`, as in Lightning: every rank computes the same
    advantages, which must not count once for each."""
    first = calls[0]
    if first.reduce_fx == "sum" and not first.sync_dist:
        return first
    return reduce_calls(calls)
