"""Gives each parameter group its own learning-rate schedule, paused while the group is frozen."""

import copy
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, SequentialLR

from rlzoo.learning.optimization import advance_schedule, build_schedule, peak_lr
from rlzoo.types import SchedulerFactory

# Checkpoints and `GroupSchedules.state_dict` use this key. Its value is the number of updates that
# each parameter group has spent frozen.
FROZEN_UPDATES = "frozen_updates"


class GroupSchedules(LRScheduler):
    """Runs a separate copy of one learning-rate schedule for each parameter group.

    Each copy is built on the whole optimizer, as torch requires, and only its changes to its own
    group are kept.

    Args:
        frozen_groups: returns the names of the groups that the present update leaves unchanged.

    Attributes:
        frozen_updates: the number of updates for which each group was frozen, by name.
    """

    def __init__(
        self,
        factory: SchedulerFactory,
        optimizer: Optimizer,
        frozen_groups: Callable[[], Collection[str]],
    ) -> None:
        self.optimizer = optimizer
        self.frozen_groups = frozen_groups
        self.frozen_updates: dict[str, int] = {}
        self.names = [group.get("name", "") for group in optimizer.param_groups]
        self.schedules: list[Any] = []
        for index in range(len(self.names)):
            with self.changing_only(index):
                self.schedules.append(build_schedule(factory, optimizer))

    @contextmanager
    def changing_only(self, index: int) -> Iterator[None]:
        """Lets the `with` block change learning rate and momentum in one parameter group only.

        Changes to all other parameter groups are undone.
        """
        others = [group for i, group in enumerate(self.optimizer.param_groups) if i != index]
        settings = [{key: x for key, x in group.items() if key != "params"} for group in others]
        # A deep copy, because a learning rate may be a tensor that changes in place.
        settings = copy.deepcopy(settings)
        yield
        for group, before in zip(others, settings, strict=True):
            group.update(before)

    def step(self, epoch: int | None = None) -> None:
        for index, name in enumerate(self.names):
            if name in self.frozen_groups():
                self.frozen_updates[name] = self.frozen_updates.get(name, 0) + 1
                continue
            with self.changing_only(index):
                self.schedules[index].step()

    def advance(self, updates: int, frozen_updates: dict[str, int]) -> None:
        """Advances freshly built schedules to the position that a checkpoint had reached."""
        self.frozen_updates = frozen_updates
        for index, name in enumerate(self.names):
            num_trained = updates - frozen_updates.get(name, 0)
            with self.changing_only(index):
                advance_schedule(self.schedules[index], num_trained)

    def get_last_lr(self) -> list[Any]:
        return [group["lr"] for group in self.optimizer.param_groups]

    def state_dict(self) -> dict[str, Any]:
        """Returns the first schedule's state dict, plus the other states in "other_groups".

        A single plain schedule can also load this layout.
        """
        first, *others = (schedule.state_dict() for schedule in self.schedules)
        return {**first, "other_groups": others, FROZEN_UPDATES: copy.copy(self.frozen_updates)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        first = dict(state_dict)
        self.frozen_updates = first.pop(FROZEN_UPDATES, {})
        others = first.pop("other_groups", [first] * (len(self.schedules) - 1))
        for schedule, state in zip(self.schedules, [first, *others], strict=True):
            schedule.load_state_dict(copy.deepcopy(state))


def count_frozen_updates(schedules: Iterable[Any]) -> dict[str, int]:
    """Returns the number of updates for which each parameter group was frozen.

    A resumed run needs these counts to rebuild its schedules.
    """
    counts = (x.frozen_updates for x in schedules if isinstance(x, GroupSchedules))
    return copy.copy(next(counts, {}))


def set_peak_lr(optimizer: Optimizer, schedules: Iterable[Any], lr: float) -> None:
    """Sets the peak learning rate of the first parameter group.

    Other groups keep their ratio to it, except for a critic, which keeps its rate.
    """
    groups = optimizer.param_groups
    factor = lr / peak_lr(groups[0])
    for index, group in enumerate(groups):
        if group.get("name") == "critic":
            continue
        group.setdefault("initial_lr", group["lr"])
        for key in group.keys() & {"lr", "initial_lr", "max_lr", "min_lr"}:
            group[key] = group[key] * factor
        for schedule in schedules:
            set_base_lr(schedule, index, group["initial_lr"])


def set_base_lr(schedule: Any, index: int, lr: float) -> None:
    if isinstance(schedule, GroupSchedules):
        schedule = schedule.schedules[index]
    if hasattr(schedule, "base_lrs"):
        schedule.base_lrs[index] = lr
    if isinstance(schedule, SequentialLR | ChainedScheduler):
        for part in schedule._schedulers:
            set_base_lr(part, index, lr)
