"""Completes the row of a rollout step with the values of hooks that Lightning calls after it."""

from collections.abc import Mapping
from typing import Any, cast

from lightning import Trainer

from rlzoo.callbacks.rollout_log import RolloutLog
from rlzoo.loop.trainer_state import get_callbacks


def keeps_rows(logger: object) -> bool:
    """Returns whether a logger can add to its last row. The class is asked, since the logger of
    `fast_dev_run` claims to have every attribute."""
    return hasattr(type(logger), "add_to_row")


def has_rows(trainer: Trainer) -> bool:
    """Returns whether a run or one of its loggers has a row for each rollout step."""
    writes = any(isinstance(x, RolloutLog) and x.writes for x in get_callbacks(trainer))
    return writes or any(map(keeps_rows, trainer.loggers))


def add_to_row(trainer: Trainer, values: Mapping[str, float], step: int, with_direct: bool) -> None:
    """Gives the loggers further values of their last row.

    Args:
        with_direct: whether what a hook has passed to a logger itself since then joins the row too.
    """
    if not trainer.is_global_zero:
        return
    for logger in trainer.loggers:
        if keeps_rows(logger):
            direct = vars(logger)["rows"].take() if with_direct else {}
            if direct or values:
                cast(Any, logger).add_to_row({**direct, **values}, step)
        elif values:
            logger.log_metrics(dict(values), step)
