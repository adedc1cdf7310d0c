"""Collects `self.log` calls that algorithms, samplers and callbacks make in rlzoo's own hooks."""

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
from rlzoo.logs.log_calls import (
    Logged,
    as_batch_size,
    as_scalar,
    reduce_calls,
    reduce_ranks,
    reduction_name,
)
from rlzoo.logs.metric_states import (
    MetricState,
    PartState,
    compute_and_reset,
    load_state,
    save_state,
)
from rlzoo.utils.ranks import all_gather


class LoggedMetric(NamedTuple):
    """A call of `self.log` with a torchmetrics metric, whose value is computed later."""

    metric: Metric
    call: Logged


class StepMetrics:
    """Reduces the calls of `self.log` in a rollout step to one value for each name.

    Lightning accepts `self.log` only in its own hooks, and there a later call replaces an earlier
    one. That does not suit rlzoo, which computes advantages while Lightning waits for a batch, and
    a loss for each microbatch of each rank.

    Args:
        has_rows: whether the loggers write one row per rollout step. If so, the values logged in
            Lightning's own hooks are added to these rows too.
    """

    def __init__(self, has_rows: bool = False) -> None:
        self.has_rows = has_rows
        self.hook_values = HookValues(self.add_call)
        self.calls: dict[str, list[Logged]] = defaultdict(list)
        # The torchmetrics metrics that were logged in this rollout step.
        self.metrics: dict[str, LoggedMetric] = {}
        # The torchmetrics metrics that were logged with `on_epoch` in this epoch.
        self.epoch_metrics: dict[str, LoggedMetric] = {}
        self.epoch_states: dict[str, list[MetricState]] = defaultdict(list)
        # The plain numbers that were logged with `on_epoch`, reduced over the epoch's steps so far.
        self.epoch_calls: dict[str, Logged] = {}
        self.epoch = 0
        self.ends_epoch = False
        # Whether `self.log` calls are routed to this object instead of to Lightning.
        self.is_active = False
        self.is_in_microbatch = False
        self.is_validating = False
        # The metrics that were computed in validation hooks. They are reset when the validation
        # ends.
        self.computed: list[Metric] = []

    @contextmanager
    def recording(self, discard: bool = False, microbatch: bool = False) -> Iterator[None]:
        """Routes the `self.log` calls within the block to this object.

        Args:
            discard: whether to undo the calls at the end, for a computation that is not part of the
                rollout step.
            microbatch: whether the block processes a microbatch, so that each rank has different
                data.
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
        """Routes the `self.log` calls of validation hooks to this object.

        As in Lightning, each validation gives its own value, and the torchmetrics metrics that it
        logged are reset afterwards.
        """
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
        """Records one logging call. The arguments are those of `LightningModule.log`."""
        # During validation, `on_epoch` means "over this validation". Treat it as `on_step`, so that
        # the value goes into the current step's row.
        if self.is_validating:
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
            batch_size=as_batch_size(batch_size),
        )
        if isinstance(value, Metric):
            call.sync_dist = sync_dist or (self.is_in_microbatch and value.sync_on_compute)
            self.metrics[name] = LoggedMetric(value, call)
        else:
            self.add_call(name, call)

    def add_call(self, name: str, call: Logged) -> None:
        self.calls[name].append(call)

    def mark(self) -> Callable[[], None]:
        """Takes a snapshot of the logged values, and returns a function that restores it.

        The function undoes all later `self.log` calls and their metric updates.
        """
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
        """Returns one value per name, reduced over all ranks, and clears the logged calls.

        All ranks must call it.
        """
        own = {name: reduce_calls(calls) for name, calls in self.calls.items()}
        own_states = {name: (call, save_state(x)) for name, (x, call) in self.metrics.items()}
        self.calls.clear()
        by_name: dict[str, list[Logged]] = defaultdict(list)
        states: dict[str, list[MetricState]] = defaultdict(list)
        for rank_calls, rank_states in all_gather((own, own_states)):
            for name, call in rank_calls.items():
                by_name[name].append(call)
            for name, (call, state) in rank_states.items():
                # Without `sync_dist`, all ranks are assumed to have the same data, so only the
                # first rank's metric state is used.
                if call.sync_dist or name not in states:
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
        """Computes this step's value of each torchmetrics metric, and clears the metrics."""
        self.epoch_metrics |= {name: x for name, x in self.metrics.items() if x.call.on_epoch}
        values = compute_metrics(self.metrics, states)
        self.metrics.clear()
        return values

    def begin_row(self, epoch: int, ends_epoch: bool) -> None:
        """Notes the epoch of a rollout step whose updates are done, and whether the epoch ends."""
        if epoch != self.epoch:
            self.clear_epoch()
        self.epoch = epoch
        self.ends_epoch = ends_epoch

    def report(self, module: LightningModule) -> dict[str, float]:
        """Returns the values that `self.log` adds to a finished rollout step's metrics row.

        All ranks must call it, from within a Lightning hook. Lightning's callbacks and progress bar
        get the values too.
        """
        values = {name: call for name, call in self.take().items() if call.on_step}
        columns = {name: float(call.value) for name, call in values.items() if call.logger}
        if self.ends_epoch:
            self.ends_epoch = False
            # Leave out metrics that are logged in Lightning's hooks, since those hooks may log more
            # values before the epoch ends.
            unfinished = self.hook_values.epoch_names
            of_epoch = {
                name: x for name, x in self.epoch_values().items() if name not in unfinished
            }
            values |= of_epoch
            # Add the epoch's values to this row only if the run writes a metrics row per rollout
            # step. Otherwise Lightning logs them itself, after `report_epoch`.
            if self.has_rows:
                columns |= {name: float(x.value) for name, x in of_epoch.items() if x.logger}
        # The values are given to the Trainer directly, because `module.log` would refuse `on_step`
        # at the end of an epoch.
        for name, call in values.items():
            module.trainer.callback_metrics[name] = torch.tensor(float(call.value))
            if call.prog_bar:
                module.trainer.progress_bar_metrics[name] = float(call.value)
        return columns

    # --- values over an epoch ---------------------------------------------------------------

    def epoch_values(self) -> dict[str, Logged]:
        """Returns the `on_epoch` values logged so far in this epoch, keyed by column name.

        All ranks must call it.
        """
        values = self.epoch_calls | compute_metrics(self.epoch_metrics, self.epoch_states)
        return {f"{name}_epoch" if call.on_step else name: call for name, call in values.items()}

    def report_epoch(self, module: LightningModule) -> None:
        """Logs the epoch's `on_epoch` values. Call it in Lightning's `on_train_epoch_end`.

        All ranks must call it.
        """
        if self.has_rows:
            # Collect the values that the algorithm's `on_train_batch_end` logged, since that hook
            # runs after the epoch's last row is written.
            self.take()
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
        """Returns the values collected in the current epoch, as plain values and tensors."""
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
    """Computes the torchmetrics metrics that any rank has logged.

    All ranks must call it if `states` is not empty.

    Args:
        metrics: the metrics that this rank has logged. They are reset.
        states: the states of each metric, gathered from all ranks.
    """
    if not states:
        return {}
    own = {}
    for name, (metric, call) in metrics.items():
        value = as_scalar(name, compute_and_reset(metric, states[name]))
        own[name] = replace(call, value=float(value))
    return {name: call for of_rank in all_gather(own) for name, call in of_rank.items()}
