"""Constructs the algorithm from the settings.

A run constructs it only once, because the constructor of a user's class may load a model.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from rlzoo.config.settings import Settings
from rlzoo.config.signatures import signature_of
from rlzoo.utils.targets import build

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


def build_policy_factory(cfg: Settings) -> Any:
    """Builds the factory that creates the policy model, from the config `algo.policy`.

    Returns None if `algo.policy` is not a config node with a `_target_`.
    """
    node = cfg.algo.get("policy")
    return build(node) if isinstance(node, Settings) and "_target_" in node else None


def build_algorithm(
    cfg: Settings, policy: Any = None, pad_token_id: int | None = None
) -> PolicyAlgorithm:
    """Constructs the algorithm that `cfg.algo` describes.

    Args:
        policy: the result of `build_policy_factory`. If None, it is built from the settings.
        pad_token_id: the tokenizer's padding id, which is passed if the class accepts it. If None,
            the class uses its default.
    """
    arguments = {} if policy is None else {"policy": policy}
    if pad_token_id is not None and "pad_token_id" in signature_of(cfg.algo).arguments:
        arguments["pad_token_id"] = pad_token_id
    algo: PolicyAlgorithm = build(cfg.algo, **arguments)
    return algo


def update_policy_factory(policy: Any, cfg: Settings) -> None:
    """Replaces `gradient_checkpointing="auto"` in the policy factory with the resolved value.

    The factory is changed in place. The memory forecast that chooses the value needs the algorithm,
    so the algorithm already holds the factory and may have wrapped it.
    """
    if isinstance(policy, partial) and policy.keywords.get("gradient_checkpointing") == "auto":
        policy.keywords["gradient_checkpointing"] = cfg.model.gradient_checkpointing
