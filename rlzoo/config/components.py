"""Composes the config of a data module's components: data, reward, engine and so on.

A name such as "gsm8k" or "vllm" selects a file in conf/, and a setting such as `num_train` is a key
of that file. Components that the user passes as objects are used unchanged.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf, open_dict

from rlzoo.config.answers import adapt_to_rewards
from rlzoo.config.choices import (
    check_agent_alone,
    choose_reward,
    data_choice,
    is_source,
    reward_choice,
    sampler_choice,
    tool_choice,
)
from rlzoo.config.composition import compose_in_program
from rlzoo.config.names import full_name
from rlzoo.config.python_overrides import set_values, split_settings
from rlzoo.config.schema import check_groups
from rlzoo.config.source_nodes import reward_keys
from rlzoo.config.sources import add_data
from rlzoo.config.split_rows import take_split_rows
from rlzoo.errors import UserError
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers.base import Sampler
from rlzoo.utils.conf_folder import option_names
from rlzoo.utils.plain_values import leaves

GROUPS = ("data", "reward", "engine", "environment", "sampler")
ALGORITHM = "Pass it to the algorithm: GRPO(..., {name}=...)."
LOADING = "Pass it with the algorithm's model: GRPO(partial(load_policy, MODEL, {name}=...))."
RUN = "It is a setting of rlzoo.train and rlzoo run."
# These config groups of `rlzoo run` stay empty until the user selects an option, as in `eval=NAME`.
RUN_GROUPS = ("eval", "experiment")
# The data module rejects these `rlzoo run` keys and config groups. Each value tells a user with
# their own Trainer where to pass the setting instead. Sampler settings are rejected only if the
# data module does not build the sampler.
OWNERS = {
    "lr": ALGORITHM,
    "critic_lr": "Pass it to the algorithm: PPO(..., critic_lr=...).",
    "algo.optimizer": "Pass it to the optimizer: GRPO(..., optimizer=partial(AdamW, {name}=...)).",
    "algo.scheduler": "Pass it to the schedule: GRPO(..., scheduler=partial(..., {name}=...)).",
    "algo": ALGORITHM,
    "model.path": "Pass the model to the algorithm: GRPO(MODEL).",
    "model.quantization": 'Pass it to the algorithm: GRPO(..., quantization="nf4").',
    "model.lora": "Pass it to the algorithm: GRPO(..., lora={{...}}).",
    "model": LOADING,
    "init_from": LOADING,
    "sampler": "Pass it to the sampler: Trainer(callbacks=[GVM({name}=...)]).",
    "trainer": "Pass it to the Trainer: Trainer({name}=...).",
    "strategy": "Pass it to the Trainer: Trainer(strategy=...).",
    "logger": "Pass it to the Trainer: Trainer(logger=...).",
    "callbacks": "Pass it through a Trainer callback: Trainer(callbacks=[...]).",
    "limits": "Set the run length on the Trainer: Trainer(max_epochs=...), max_steps or max_time.",
    "val_every": "Configure validation on the Trainer: Trainer(check_val_every_n_epoch=...).",
    "run_dir": "Pass it to the Trainer: Trainer(default_root_dir=...).",
    "ckpt_path": "Pass it to the Trainer: trainer.fit(..., ckpt_path=...).",
    "num_threads": "Call torch.set_num_threads.",
    "sizes": "Omit the group prefix: RolloutDataModule({name}=...).",
}


class Choices(NamedTuple):
    """The `RolloutDataModule` arguments that select its components, by name or as objects."""

    data: Any
    reward: Any
    engine: Any
    tools: Sequence[Callable[..., Any]]
    environment: Any
    sampler: Any
    template: Any
    agent: Any = None

    def built(self) -> set[str]:
        """Returns the names of the components that the user passed as ready-made objects.

        The sampler is also included if it is None, because none is built from settings then.
        """
        is_built = {
            "data": is_source(self.data),
            "reward": isinstance(self.reward, WeightedReward),
            "engine": hasattr(self.engine, "generate"),
            "environment": is_environment(self.environment),
            "sampler": self.sampler is None or isinstance(self.sampler, Sampler),
        }
        return {group for group in GROUPS if is_built[group]}

    def settings(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the `rlzoo run` settings that select the components still to be built.

        Args:
            given: the additional settings that the user passed.
        """
        built = self.built()
        settings: dict[str, Any] = {}
        if "data" not in built:
            settings |= data_choice(self.data)
        if self.template is not None:
            settings["template"] = self.template
        reward = choose_reward(self.reward, self.environment, given)
        if "reward" not in built and reward is not None:
            settings |= reward_choice(reward)
        if "engine" not in built:
            settings["engine"] = self.engine
        if "environment" not in built:
            settings |= tool_choice(self.tools, self.environment, self.agent)
        if "sampler" not in built:
            settings |= sampler_choice(self.sampler)
        return settings


def is_environment(environment: Any) -> bool:
    """Returns whether an argument is an instance of `rlzoo.data.environment.Environment`."""
    return hasattr(environment, "check_episodes") and not isinstance(environment, type)


def check_component_settings(choices: Choices, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Validates a data module's settings, and expands their short names to full dotted keys.

    Short names work as in `rlzoo.train`.

    Raises:
        UserError: a name does not exist, or a setting does not belong to one of the data module's
            components.
    """
    for name, choice in (("data", choices.data), ("engine", choices.engine)):
        if isinstance(choice, type):
            raise UserError(
                f"RolloutDataModule: {name}={choice.__name__} is a class. Pass an instance, "
                f"{choice.__name__}(...), or one of {', '.join(option_names(name))}."
            )
    built = choices.built()
    if choices.template is not None and "data" in built:
        raise built_error("template", choices.template, "data")
    if choices.tools and "environment" in built:
        raise built_error("tools", choices.tools, "environment")
    if choices.agent is not None:
        check_agent_alone(choices.tools, choices.environment)
    # Return without composing a Hydra config, because the data module's `setup` may have nothing to
    # build.
    if not settings and "data" in built:
        return {}
    for name, value in settings.items():
        # First reject the settings that do not belong to the data module, whatever their value.
        if name in OWNERS or name in RUN_GROUPS:
            raise UserError(refusal(name, value, name))
    names = choices.settings(settings)
    if choices.sampler is None:
        # Add a stand-in sampler to the config, so that sampler settings are recognized and get a
        # specific error message.
        names["sampler"] = "gvm"
    cfg = compose(names, "train" if settings else "components")
    values = dict(leaves(settings, whole="_target_")) if settings else {}
    return {component_key(cfg, name, value, built): value for name, value in values.items()}


def component_key(cfg: DictConfig, name: str, value: Any, built: set[str]) -> str:
    """Returns the full dotted key of a setting of the data, reward, engine, tools or sampler."""
    key = full_name(cfg, name)
    if key is None:
        with open_dict(cfg):
            # This call validates `name`: it raises an error unless `name` adds a key to an existing
            # config node.
            set_values(cfg, {name: value})
        key = name
    group = key.partition(".")[0]
    if group not in GROUPS or (group == "sampler" and group in built):
        raise UserError(refusal(name, value, key))
    if group in built:
        raise built_error(name, value, group)
    return key


def refusal(name: str, value: Any, key: str) -> str:
    """Returns the error message for a setting that does not belong to the data module."""
    parts = key.split(".")
    owners = (".".join(parts[:end]) for end in range(len(parts), 0, -1))
    advice = next((OWNERS[owner] for owner in owners if owner in OWNERS), RUN)
    return f"RolloutDataModule does not accept {name}={value!r}. {advice.format(name=parts[-1])}"


def built_error(name: str, value: Any, group: str) -> UserError:
    return UserError(
        f"RolloutDataModule cannot apply {name}={value!r}, because {group}= is already "
        "instantiated. Pass the setting to that object's constructor."
    )


def compose(settings: Mapping[str, Any], config_name: str) -> DictConfig:
    choices, values = split_settings(settings)
    cfg = compose_in_program(choices, config_name)
    with open_dict(cfg):
        set_values(cfg, values)
    return cfg


def component_config(
    choices: Choices,
    settings: Mapping[str, Any],
    context: Mapping[str, Any],
    folder: Path,
) -> DictConfig:
    """Composes and validates the config of the components to build.

    Those passed as objects are null.

    Args:
        settings: the result of `check_component_settings`.
        context: the settings that the files in conf/ refer to, such as `model.path` and
            `trainer.devices`.
        folder: where to save the rows that the user passed as data.
    """
    settings, split_rows = take_split_rows(settings)
    cfg = compose(choices.settings(settings) | settings, "components")
    OmegaConf.set_struct(cfg, False)
    cfg.update(context)
    for group in choices.built():
        cfg[group] = None
    if cfg.data is not None:
        add_data(cfg, choices.data, split_rows, folder)
    groups = [group for group in GROUPS if cfg.get(group) is not None]
    check_groups(cfg, [*groups, *reward_keys(cfg)])
    if cfg.data is not None:
        adapt_to_rewards(cfg)
    return cfg
