"""Finds the data settings and the reward settings of each data set in a mixture."""

from omegaconf import DictConfig, OmegaConf

from rlzoo.records.effects import REWARDS
from rlzoo.utils.plain_values import unescape

MIXTURE = "rlzoo.data.mixture.Mixture"


def is_mixture(data: DictConfig | None) -> bool:
    return isinstance(data, DictConfig) and data.get("_target_") == MIXTURE


def data_nodes(cfg: DictConfig) -> dict[str | None, DictConfig]:
    """Maps each data set's name to its settings; `{None: cfg.data}` if there is no mixture."""
    if not is_mixture(cfg.data):
        return {None: cfg.data}
    return {unescape(source.name): source.data for source in cfg.data.sources.values()}


def reward_nodes(cfg: DictConfig) -> dict[str, DictConfig | None]:
    """Maps each data set's name to its reward settings, or to None if it uses the run's reward."""
    sources = cfg.data.sources if is_mixture(cfg.get("data")) else {}
    rewards = cfg.get(REWARDS) or {}
    return {unescape(source.name): rewards.get(key) for key, source in sources.items()}


def reward_keys(cfg: DictConfig) -> list[str]:
    """Returns the dotted keys of the rewards that belong to single data sets of a mixture."""
    return [f"{REWARDS}.{key}" for key, node in (cfg.get(REWARDS) or {}).items() if node]


def all_reward_parts(cfg: DictConfig) -> DictConfig | None:
    """Returns one config node with the parts of all distinct rewards of a run.

    If there is only one reward, its own node is returned.
    """
    rewards = [cfg.reward]
    for node in reward_nodes(cfg).values():
        if node is not None and node not in rewards:
            rewards.append(node)
    if len(rewards) == 1:
        return rewards[0]  # type: ignore[no-any-return]
    parts = [x for node in rewards if node for x in (node.get("parts") or {"": node}).values() if x]
    resolved = {str(i): OmegaConf.to_container(part, resolve=True) for i, part in enumerate(parts)}
    return OmegaConf.create({"parts": resolved})
