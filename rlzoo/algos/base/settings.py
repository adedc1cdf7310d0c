"""Reads the arguments of an algorithm that count as its settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from rlzoo.utils.introspection import (
    RECORD,
)
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.values import LearningRate

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

# These algorithm arguments are not settings. `policy` is the model, and the others are derived from
# the tokenizer and the reward.
NOT_SETTINGS = ("policy", "pad_token_id", "right_reward", "overlong_filter")
# A top-level key of config.yaml. It stores the arguments that an algorithm class hard-codes in the
# call to its parent's constructor.
FIXED_ARGUMENTS = "algo_fixed"
# If one of these algorithm arguments is None, it takes the data module's value.
OF_DATA_MODULE = ("temperature", "max_response_tokens")


def recorded_lr(config: Mapping[str, Any]) -> LearningRate | None:
    """Returns the learning rate in a run's saved configuration, or None if it has none."""
    algo = {**config.get(FIXED_ARGUMENTS, {}), **config.get("algo", {})}
    optimizer = algo.get("optimizer")
    lr: LearningRate | None = algo.get("lr", value_at(optimizer, "lr"))
    return lr


def algorithm_arguments(algo: PolicyAlgorithm) -> dict[str, Any]:
    """Returns the algorithm's arguments that count as settings, including inherited ones."""
    # These are the saved constructor arguments, including those that only a parent class accepts.
    recorded = vars(algo)[RECORD]
    arguments = {name: value for name, value in recorded.items() if name not in NOT_SETTINGS}
    if arguments["lr"] is None:
        arguments["lr"] = algo.lr_choice.configured
    if arguments["seed"] is None:
        arguments["seed"] = algo.seed
    for name in OF_DATA_MODULE:
        if arguments[name] is None:
            del arguments[name]
    return arguments
