"""What an algorithm, a sampler or a callback logs in methods that Lightning does not know."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any, NamedTuple

import torch
from lightning import LightningModule
from torchmetrics import Metric

from rlzoo.logs.hook_values import HookValues
from rlzoo.logs.log_calls import Logged, as_scalar, reduce_calls, reduce_ranks, reduction_name
from rlzoo.logs.metric_states import (
    MetricState,
    PartState,
    compute_and_reset,
    load_state,
    save_state,
)
from rlzoo.utils.ranks import all_gather


class LoggedMetric(NamedTuple):
    """A call of `self.log` with a metric of torchmetrics, whose value is computed later."""

    metric: Metric
    call: Logged


class StepMetrics:
    """Reduces the calls of `self.log` in a rollout step to one value for each name.

    Lightning only accepts `self.log` in its own hooks, and there a later call replaces an earlier
    one. But advantages are computed while Lightning waits for a batch, and a loss is computed for
    each microbatch of each rank.

    Args:
        has_rows: whether the loggers have a row for each rollout step. The values of Lightning's
            own hooks then join these rows too.
    """

    def __init__(self, has_rows: bool = False) -> None:
        self.has_rows = has_rows
        self.hook_values = HookValues(self.add_call)
        self.calls: dict[str, list[Logged]] = defaultdict(list)
        self.metrics: dict[str, LoggedMetric] = {}  # of this rollout step
        self.epoch_metrics: dict[str, LoggedMetric] = {}  # with `on_epoch`
        self.epoch_states: dict[str, list[MetricState]] = defaultdict(list)
        # These are the numbers with `on_epoch`, reduced over the steps of the epoch so far.
        self.epoch_calls: dict[str, Logged] = {}
        self.epoch = 0
        self.ends_epoch = False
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
            reduce_fx=reduction_name(name, reduce_fx),
            sync_dist=sync_dist,
            batch_size=batch_size or 1,
        )
        if isinstance(value, Metric):
            call.sync_dist = sync_dist or (self.is_in_microbatch and value.sync_on_compute)
            self.metrics[name] = LoggedMetric(value, call)
        else:
            self.add_call(name, call)

    def add_call(self, name: str, call: Logged) -> None:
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
        for name, call in values.items():
            if call.on_epoch:
                earlier = [self.epoch_calls[name]] if name in self.epoch_calls else []
                self.epoch_calls[name] = reduce_calls([*earlier, call])
        return values | self.take_metrics(states)

    def take_metrics(self, states: dict[str, list[MetricState]]) -> dict[str, Logged]:
        """Computes the step's values of the metrics."""
        self.epoch_metrics |= {name: x for name, x in self.metrics.items() if x.call.on_epoch}
        values = compute_metrics(self.metrics, states)
        self.metrics.clear()
        return values

    def begin_row(self, epoch: int, ends_epoch: bool) -> None:
        """Notes that the updates of a rollout step are done, and whether its epoch has no more."""
        if epoch != self.epoch:
            self.clear_epoch()
        self.epoch = epoch
        self.ends_epoch = ends_epoch

    def report(self, module: LightningModule) -> dict[str, float]:
        """Ends a rollout step within a hook of Lightning, and returns the columns for its row;
        collective. Lightning's callbacks and progress bar get the values too."""
        values = {name: call for name, call in self.take().items() if call.on_step}
        columns = {name: float(call.value) for name, call in values.items() if call.logger}
        if self.ends_epoch:
            self.ends_epoch = False
            # Lightning's hooks may still add to their values.
            unfinished = self.hook_values.epoch_names
            of_epoch = {
                name: x for name, x in self.epoch_values().items() if name not in unfinished
            }
            values |= of_epoch
            if self.has_rows:  # Otherwise Lightning logs them after `report_epoch`.
                columns |= {name: float(x.value) for name, x in of_epoch.items() if x.logger}
        # `module.log` would refuse on_step at the end of an epoch.
        for name, call in values.items():
            module.trainer.callback_metrics[name] = torch.tensor(float(call.value))
            if call.prog_bar:
                module.trainer.progress_bar_metrics[name] = float(call.value)
        return columns

    # --- values over an epoch ---------------------------------------------------------------

    def epoch_values(self) -> dict[str, Logged]:
        """Returns the values with `on_epoch` over the epoch so far, by column; collective."""
        values = self.epoch_calls | compute_metrics(self.epoch_metrics, self.epoch_states)
        return {f"{name}_epoch" if call.on_step else name: call for name, call in values.items()}

    def report_epoch(self, module: LightningModule) -> None:
        """Logs the values with `on_epoch` in Lightning's `on_train_epoch_end`; collective."""
        if self.has_rows:
            self.take()  # The algorithm's `on_train_batch_end` follows the last row.
            self.hook_values.compute_epoch_metrics()
        for name, call in self.epoch_values().items():
            logger = None if call.logger else False
            module.log(name, float(call.value), prog_bar=call.prog_bar, logger=logger)
        self.clear_epoch()

    def clear_epoch(self) -> None:
        self.epoch_calls.clear()
        self.epoch_metrics.clear()
        self.epoch_states.clear()

    def state_dict(self) -> dict[str, Any]:
        """Returns what the epoch has collected, as plain values and tensors."""
        calls = {name: asdict(call) for name, call in self.epoch_calls.items()}
        states = {
            name: [[tuple(part) for part in state] for state in states]
            for name, states in self.epoch_states.items()
        }
        return {"epoch": self.epoch, "calls": calls, "states": states} if calls or states else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.epoch = state.get("epoch", 0)
        self.epoch_calls = {name: Logged(**x) for name, x in state.get("calls", {}).items()}
        for name, states in state.get("states", {}).items():
            self.epoch_states[name] = [[PartState(*part) for part in parts] for parts in states]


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
