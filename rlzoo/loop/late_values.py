"""Completes the row of a rollout step with the values of hooks that Lightning calls after it."""

from collections.abc import Mapping

from lightning import Trainer

from rlzoo.callbacks.rollout_log import RolloutLog
from rlzoo.loop.trainer_state import get_callbacks


def has_rows(trainer: Trainer) -> bool:
    """Returns whether a run or one of its loggers has a row for each rollout step."""
    writes = any(isinstance(x, RolloutLog) and x.writes for x in get_callbacks(trainer))
    return writes or any(hasattr(logger, "add_to_row") for logger in trainer.loggers)


def add_to_row(trainer: Trainer, values: Mapping[str, float], step: int, with_direct: bool) -> None:
    """Gives the loggers further values of their last row.

    Args:
        with_direct: whether what a hook has passed to a logger itself since then joins the row too.
    """
    if not trainer.is_global_zero:
        return
    for logger in trainer.loggers:
        if hasattr(logger, "add_to_row"):
            direct = vars(logger)["rows"].take() if with_direct else {}
            if direct or values:
                logger.add_to_row({**direct, **values}, step)
        elif values:
            logger.log_metrics(dict(values), step)
