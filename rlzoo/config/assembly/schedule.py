"""Resolves `${updates:FRACTION}`, with which a learning-rate schedule follows the run's length."""

import math

from rlzoo.config.placeholders import expected_length, is_supervised, placeholder_arguments
from rlzoo.config.settings import Settings
from rlzoo.errors import UserError


def resolve_schedule(cfg: Settings, is_dry_run: bool) -> None:
    """Replaces `${updates:FRACTION}` in `algo.scheduler` with that fraction of the run's updates.

    So a resume with another limit changes the schedule, and needs `resume=weights`.

    Args:
        is_dry_run: whether the run's length may be unknown because the data has not been read.
    """
    node = (cfg.get("algo") or {}).get("scheduler")
    if not isinstance(node, Settings):
        return
    for key, fraction in placeholder_arguments(node, "updates").items():
        if (updates := count_updates(cfg)) is not None:
            node[key] = math.ceil(float(fraction) * updates)
        elif not is_dry_run:
            raise UserError(
                f"algo.scheduler.{key}=${{updates:{fraction}}} needs the run's number of updates,"
                " which is unknown. Set limits.max_updates."
            )


def count_updates(cfg: Settings) -> int | None:
    """Returns how many updates the run makes, or None if its settings don't determine that."""
    # A user's class may have its own defaults, which the settings lack.
    if is_supervised(cfg) or not {"updates", "passes"} <= cfg.algo.keys():
        updates: int | None = cfg.limits.get("max_updates")
        return updates
    # Responses of no tokens never reach `limits.max_tokens`, whose end can't be predicted.
    costs, length = expected_length(cfg, tokens=0)
    return length[0] * costs.updates if length else None
