"""Resolves `${updates:FRACTION}`, with which a learning-rate schedule follows the run's length."""

import math

from rlzoo.config.placeholders import expected_length, is_supervised, placeholder_arguments
from rlzoo.config.settings import Settings
from rlzoo.errors import UserError
from rlzoo.samplers.base import Sampler


def resolve_schedule(cfg: Settings, is_dry_run: bool, sampler: Sampler | None = None) -> None:
    """Replaces `${updates:FRACTION}` in `algo.scheduler` with that fraction of the run's updates.

    So a resume with another limit changes the schedule, and needs `resume=weights`.

    Args:
        is_dry_run: whether the run's length may be unknown because the data has not been read.
        sampler: the run's sampler. None reads its pilots from the settings.
    """
    node = (cfg.get("algo") or {}).get("scheduler")
    if not isinstance(node, Settings):
        return
    for key, fraction in placeholder_arguments(node, "updates").items():
        if (updates := count_updates(cfg, sampler)) is not None:
            node[key] = math.ceil(float(fraction) * updates)
        elif not is_dry_run:
            raise UserError(
                f"algo.scheduler.{key}=${{updates:{fraction}}} needs the run's number of updates,"
                " which is unknown. Set limits.max_updates."
            )


def count_updates(cfg: Settings, sampler: Sampler | None) -> int | None:
    """Returns how many updates the run makes, or None if its settings don't determine that."""
    # A user's class may have its own defaults, which the settings lack.
    if is_supervised(cfg) or not {"updates", "passes"} <= cfg.algo.keys():
        updates: int | None = cfg.limits.get("max_updates")
        return updates
    # Responses of no tokens never reach `limits.max_tokens`, whose end can't be predicted.
    costs, length = expected_length(cfg, tokens=0, sampler=sampler)
    if length is None:
        return None
    num_steps, limit = length
    if sampler and sampler.max_step_ratio is not None and "responses" in limit:
        raise UserError(
            f"${{updates:...}} in algo.scheduler needs the run's number of updates, but {limit}"
            f" ends the run, and {type(sampler).__name__} varies the responses per step"
            " (max_step_ratio). End the run with limits.max_updates, or give the schedule a number"
            f" of updates. Steps of the usual size would make {num_steps * costs.updates:,}."
        )
    return num_steps * costs.updates
