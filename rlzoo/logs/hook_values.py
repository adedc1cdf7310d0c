"""Puts values that are logged from Lightning's hooks into the right row of metrics.

There is one row per rollout step. Lightning would send such a value to the loggers again after
every later update of the epoch, even after the step's row has been written. So Lightning only
validates and stores these values, and rlzoo's loop logs them.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from lightning import LightningModule
from lightning.pytorch.trainer.connectors.logger_connector.fx_validator import _FxValidator
from torch import Tensor
from torchmetrics import Metric

from rlzoo.logs.log_calls import Logged, as_scalar, reduce_calls, reduce_ranks, reduction_name
from rlzoo.utils.ranks import all_gather
from rlzoo.utils.signatures import call_signature

START_HOOKS = ("on_train_start", "on_train_epoch_start")
# These are the arguments of `self.log` that follow the name and the value.
OPTIONS = tuple(call_signature(LightningModule.log).parameters)[3:]


class HookValues:
    """Holds the latest logged value of each name until it is written to a metrics row.

    Args:
        add_to_epoch: is called with the column name and the value of each number that is to be
            reduced over the updates of an epoch (`on_epoch`).

    Attributes:
        is_after_update: whether the loop's `on_train_batch_end` has begun for the latest update.
        epoch_names: the columns that are reduced over the updates of an epoch.
    """

    def __init__(self, add_to_epoch: Callable[[str, Logged], None]) -> None:
        self.add_to_epoch = add_to_epoch
        self.is_after_update = False
        self.epoch_names: set[str] = set()
        self._early: dict[str, Tensor | float] = {}
        self._late: dict[str, Tensor | float] = {}
        self._epoch_metrics: dict[str, Metric] = {}
        # The reduced calls of the hooks that run once for a row, by hook, epoch and name.
        self._calls: dict[tuple[str, int, str], Logged] = {}

    def record(
        self,
        module: LightningModule,
        name: str,
        value: Any,
        options: dict[str, Any],
    ) -> None:
        """Records a call of `self.log`.

        With `sync_dist`, all ranks must call it, as in Lightning.
        """
        if module.trainer.sanity_checking:
            return
        hook = str(module._current_fx_name)
        on_step, on_epoch = _FxValidator.check_logging_and_get_default_levels(
            hook, options.get("on_step"), options.get("on_epoch")
        )
        key = hook, module.current_epoch, name
        if hook == "on_train_epoch_end" or module.trainer.validating:
            if isinstance(value, Metric):
                call = as_call(name, value.compute(), options)
            else:
                call = self.accumulate(key, as_call(name, value, options))
            self._late[name] = over_ranks(call)
            return
        if hook in START_HOOKS and not isinstance(value, Metric):
            self._early[name] = over_ranks(self.accumulate(key, as_call(name, value, options)))
            return
        latest = value._forward_cache if isinstance(value, Metric) else value
        if on_step and latest is not None:
            is_late = self.is_after_update and hook == "on_train_batch_end"
            values = self._late if is_late else self._early
            values[name] = over_ranks(as_call(name, latest, options))
            if on_epoch:
                values[f"{name}_step"] = values[name]
        if not on_epoch:
            return
        column = f"{name}_epoch" if on_step else name
        self.epoch_names.add(column)
        if isinstance(value, Metric):
            self._epoch_metrics[column] = value
        elif module.trainer.is_global_zero or options.get("sync_dist"):
            self.add_to_epoch(column, as_call(name, value, options))

    def accumulate(self, key: tuple[str, int, str], call: Logged) -> Logged:
        """Reduces a call with the hook's earlier calls of the same name, as Lightning does."""
        earlier = self._calls.get(key)
        self._calls[key] = call if earlier is None else reduce_calls([earlier, call])
        return self._calls[key]

    def compute_epoch_metrics(self) -> None:
        """Computes the epoch's torchmetrics values before Lightning resets the metrics.

        All ranks must call it.
        """
        for name, metric in self._epoch_metrics.items():
            self._late[name] = as_scalar(name, metric.compute())
        self._epoch_metrics.clear()

    def take_early(self) -> dict[str, float]:
        """Returns and clears the logged values that belong in the current step's metrics row."""
        self._calls.clear()
        return take_floats(self._early)

    def take_late(self) -> dict[str, float]:
        """Returns and clears the values logged by late hooks, such as `on_train_epoch_end`.

        Late hooks are those that may run after the step's metrics row has been written.
        """
        self._calls.clear()
        return take_floats(self._late)


def as_call(name: str, value: Any, options: dict[str, Any]) -> Logged:
    return Logged(
        value=as_scalar(name, value),
        prog_bar=bool(options.get("prog_bar")),
        logger=True,
        on_step=False,
        on_epoch=True,
        reduce_fx=reduction_name(name, options.get("reduce_fx", "mean")),
        sync_dist=bool(options.get("sync_dist")) and not options.get("rank_zero_only"),
        batch_size=options["batch_size"],
    )


def over_ranks(call: Logged) -> Tensor | float:
    """Returns this rank's logged value, or with `sync_dist` the value reduced over all ranks."""
    if not call.sync_dist:
        return call.value
    return reduce_ranks(all_gather(replace(call, value=float(call.value)))).value


def take_floats(values: dict[str, Tensor | float]) -> dict[str, float]:
    floats = {name: float(value) for name, value in values.items()}
    values.clear()
    return floats
