"""The settings of a reward that is given by its name."""

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.composition import compose_node
from rlzoo.errors import UserError


def reward_node(name: str) -> DictConfig:
    """The configuration of a reward: of a file in conf/reward, such as "code"; of a function in
    `rlzoo.rewards.parts`; of a function or class with a dotted name; or of a model (OWNER/NAME)."""
    from rlzoo.rewards import parts  # imports torch

    if hasattr(getattr(parts, name, None), "by_response"):
        name = f"rlzoo.rewards.parts.{name}"
    if "." in name and "/" not in name:
        return OmegaConf.create({"_target_": name})
    return compose_node("reward", name)


def complete_node(name: str) -> DictConfig:
    """The configuration of a reward by its name; a UserError if it lacks a value."""
    node = reward_node(name)
    if missing := sorted(OmegaConf.missing_keys(node)):
        raise UserError(
            f"reward={name} has no default for {', '.join(missing)}. Pass an object of its"
            " class instead of the name."
        )
    return node
