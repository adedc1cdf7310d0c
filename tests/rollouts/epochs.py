"""Starts an epoch of a data module."""

from rlzoo.datamodule import RolloutDataModule


def begin_epoch(data: RolloutDataModule, budgets: list[int]) -> None:
    data.set_budgets({p.id: n for p, n in zip(data.allocation_prompts(), budgets, strict=True)})
