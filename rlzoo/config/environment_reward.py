"""Makes an environment's own reward the default, however the environment was chosen."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml
from omegaconf import DictConfig

from rlzoo.config.origins import Origin, is_set_by_user, origin_of, user_settings
from rlzoo.config.placeholders import written_values
from rlzoo.config.settings import add_settings
from rlzoo.data.environment_targets import has_reward, import_path
from rlzoo.logs.run_folder import named_checkpoints
from rlzoo.models.paths import training_settings
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import value_at

# With these, a user asks for the math verifier without choosing `reward=math`.
VERIFIER_KEYS = ("reward.verdict", "reward.parts.accuracy")


def use_environment_reward(cfg: DictConfig) -> None:
    """Replaces the default reward with `reward=environment` if the environment gives a reward.

    Other settings of the reward stay. A resumed run keeps the reward that it was trained with.
    """
    if not gives_reward(cfg.get("environment")) or not has_default_reward(cfg):
        return
    if value_at(resumed_settings(cfg), "reward.parts.accuracy"):
        return
    reward = reward_file("environment")
    cfg.reward.verdict = reward["verdict"]
    add_settings(cfg.reward.parts, reward["parts"])


def gives_reward(environment: Mapping[str, Any] | None) -> bool:
    target = environment and environment.get("target")
    return isinstance(target, str) and has_reward(import_path(target))


def has_default_reward(cfg: DictConfig) -> bool:
    """Returns whether neither the user, a repeated run nor a recipe has chosen the reward."""
    is_chosen = "reward" in user_settings(cfg) or origin_of(cfg, "reward.parts") is Origin.SAVED_RUN
    if is_chosen or any(is_set_by_user(cfg, key) for key in VERIFIER_KEYS):
        return False
    parts = written_values(cfg.get("reward")).get("parts") or {}
    from_files = {k: x for k, x in parts.items() if not is_set_by_user(cfg, f"reward.parts.{k}")}
    return bool(from_files == reward_file("math")["parts"])


def reward_file(name: str) -> Any:
    return yaml.safe_load((conf_dir() / "reward" / f"{name}.yaml").read_text("utf-8"))


def resumed_settings(cfg: DictConfig) -> Mapping[str, Any]:
    """Returns the stored settings of the run that `ckpt_path` refers to, if it exists."""
    name = cfg.get("ckpt_path")
    if name is None:
        return {}
    if folder := named_checkpoints(name, Path(cfg.run_dir)):
        return training_settings(folder / "last.ckpt") if folder.is_dir() else {}
    return training_settings(Path(name).expanduser())
