"""Keeps rewards that cannot be trusted out of updates, validation scores and checkpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rlzoo.errors import UserError
from rlzoo.utils.ranks import all_gather

if TYPE_CHECKING:
    from rlzoo.loop.rollout_base import RolloutLoopBase
    from rlzoo.types import Rollouts


def stop_if_rewards_fail(loop: RolloutLoopBase, rollouts: Rollouts) -> None:
    """Saves the responses and raises a UserError if too many of them could not be scored."""
    if rollouts.replayed:
        return
    problem = loop.run.generator.reward.reason_to_stop(rollouts)
    if problem:
        location = loop.rollout_log.keep(rollouts, loop.data.tokenizer)
        raise UserError(f"{problem} {location}")


def killing_signal(loop: RolloutLoopBase) -> str | None:
    """Returns the stop signal's name if it killed subprocesses on any rank, or else None.

    All ranks must call it.
    """
    has_lost = loop.child_watch is not None and loop.child_watch.has_lost_children()
    signals = all_gather(loop.run.received_signal if has_lost else None)
    return next(filter(None, signals), None)


def refuse_spoiled_rewards(loop: RolloutLoopBase) -> None:
    """Raises a UserError if a signal killed subprocesses, which may have corrupted rewards.

    All ranks must call it, and all raise.
    """
    if signal := killing_signal(loop):
        loop.run.received_signal = signal
        raise UserError(
            f"{signal} has also ended child processes, which a reward or a tool may need. The"
            " latest rewards are discarded, since they may be wrong."
        )


def drop_spoiled_rewards(loop: RolloutLoopBase) -> None:
    """Drops responses generated ahead of time if a signal may have corrupted their rewards.

    All ranks must call it.
    """
    if killing_signal(loop):
        loop.run.queue.close()
        for step in loop.run.queue.steps:
            step.drop_groups()
