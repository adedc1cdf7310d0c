"""Adds values to a step's metrics row from hooks that run after the row was logged."""

from collections.abc import Mapping
from typing import Any, cast

from lightning import Trainer

from rlzoo.callbacks.rollout_log import RolloutLog
from rlzoo.loop.trainer_state import get_callbacks


def keeps_rows(logger: object) -> bool:
    """Returns whether a logger can add values to the last row that it logged.

    This inspects the class, since the dummy logger of `fast_dev_run` claims to have every
    attribute.
    """
    return hasattr(type(logger), "add_to_row")


def has_rows(trainer: Trainer) -> bool:
    """Returns whether the run or one of its loggers writes a metrics row per rollout step."""
    writes = any(isinstance(x, RolloutLog) and x.writes for x in get_callbacks(trainer))
    return writes or any(map(keeps_rows, trainer.loggers))


def add_to_row(trainer: Trainer, values: Mapping[str, float], step: int, with_direct: bool) -> None:
    """Adds late metrics to the row that the loggers received last.

    Args:
        with_direct: whether to also add the values that hooks have passed directly to a logger
            since that row.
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
