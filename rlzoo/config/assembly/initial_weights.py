"""Hashes a run's initial and teacher weights, and decides whether a resume must load them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rlzoo.algos.base.initial_weights import (
    why_init_from_is_needed,
)
from rlzoo.config.settings import Settings, add_settings, editable_copy, freeze
from rlzoo.errors import UserError
from rlzoo.records.digests import INITIAL_WEIGHTS
from rlzoo.records.record import Record
from rlzoo.utils.plain_values import value_at

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

ENGINE_MODELS = ("engine.policy", "engine.transformers.policy")


def skip_replaced_weights(cfg: Settings, algo: PolicyAlgorithm, record: Record) -> Settings:
    """Skips loading the `init_from` checkpoint if a resumed run does not need its weights.

    If `init_from` is a model that still exists, it is loaded anyway, because it merely takes the
    place of `model.path`.

    Returns:
        The settings to build the engine from. The engine gets the resumed weights in a weight sync.

    Raises:
        UserError: the resume needs the weights of `init_from`, and they cannot be read.
    """
    source = algo.policy_source
    source.is_resumed = True
    init_from = source.options.get("init_from")
    if init_from is None or source.initial_model_path is not None:
        return cfg
    reason = why_init_from_is_needed(algo)
    if reason is None:
        source.set_option("init_from", None)
    elif INITIAL_WEIGHTS not in record.digests:
        raise UserError(
            f"init_from={init_from} is missing or corrupted. Its weights are needed to resume, "
            f"because {reason}. Restore it, or set init_from to a copy of it."
        )
    cfg = editable_copy(cfg)
    for key in ENGINE_MODELS:
        if value_at(cfg, f"{key}.init_from") is not None:
            add_settings(value_at(cfg, key), {"init_from": None})
    freeze(cfg)
    return cfg
