"""Saves, restores and merges the state of a torchmetrics metric.

The synchronization of torchmetrics is not used. It requires every rank to compute the metric, but a
rank may log nothing in a rollout step, since its microbatches may all be empty. It also combines
the states of all ranks, but all ranks may update the metric with the same rollouts.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torchmetrics import Metric

from rlzoo.utils.private_names import set_private


class PartState(NamedTuple):
    num_updates: int
    # The metric's state tensors, or lists of tensors, by the names given to `add_state`.
    values: dict[str, Any]


# The state of a torchmetrics metric, followed by the states of its nested metrics, such as those
# inside a wrapper. The function `parts` gives the order.
MetricState = list[PartState]


def parts(metric: Metric) -> list[Metric]:
    """Returns the metric itself and all metrics that it wraps."""
    return [module for module in metric.modules() if isinstance(module, Metric)]


def copy_to(values: Any, device: torch.device | str) -> Any:
    if isinstance(values, dict):
        return {name: copy_to(x, device) for name, x in values.items()}
    if isinstance(values, list):
        return [copy_to(x, device) for x in values]
    return values.detach().to(device, copy=True) if isinstance(values, Tensor) else values


def save_state(metric: Metric) -> MetricState:
    return [PartState(x.update_count, copy_to(x.metric_state, "cpu")) for x in parts(metric)]


def load_state(metric: Metric, state: MetricState) -> None:
    for part, saved in zip(parts(metric), state, strict=True):
        set_private(part, "_computed", None, "torchmetrics")
        set_private(part, "_update_count", saved.num_updates, "torchmetrics")
        for name, value in copy_to(saved.values, part.device).items():
            setattr(part, name, value)


def merge_values(values: Sequence[Any], reduce: Callable[[Any], Any] | None) -> Any:
    """Merges several copies of a torchmetrics state variable with its `dist_reduce_fx`."""
    if isinstance(values[0], list):
        return [item for items in values for item in items]
    stacked = torch.stack([*values])
    return stacked if reduce is None else reduce(stacked)


def merge_states(metric: Metric, states: Sequence[MetricState]) -> MetricState:
    if len(states) == 1:
        return states[0]
    merged = []
    for part, *saved in zip(parts(metric), *states, strict=True):
        values = {
            name: merge_values([x.values[name] for x in saved], reduce)
            for name, reduce in part._reductions.items()
        }
        merged.append(PartState(sum(x.num_updates for x in saved), values))
    return merged


def compute_and_reset(metric: Metric, states: Sequence[MetricState]) -> Any:
    """Merges `states`, computes the metric and resets it, without syncing across ranks."""
    load_state(metric, merge_states(metric, states))
    originals = [part.distributed_available_fn for part in parts(metric)]
    for part in parts(metric):
        part.distributed_available_fn = lambda: False
    try:
        return metric.compute()
    finally:
        for part, original in zip(parts(metric), originals, strict=True):
            part.distributed_available_fn = original
        metric.reset()
