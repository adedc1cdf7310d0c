"""Converts the arguments of `rlzoo.train` and `RolloutDataModule` into settings.

An argument may be a name, a path or a Python object.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rlzoo.config.composition import algorithm_file, model_file_for
from rlzoo.config.config_file import sum_rewards
from rlzoo.config.reward_names import SUM_SETTINGS
from rlzoo.data.environment_targets import (
    check_agent,
    check_environment_class,
    has_reward,
    tool_name,
)
from rlzoo.errors import UserError
from rlzoo.models.defaults import declared_defaults, defaults_of_config
from rlzoo.records import local
from rlzoo.types.sources import SUFFIXES, Arguments, Source, named_sources
from rlzoo.utils.conf_folder import option_names
from rlzoo.utils.overriding import class_of

if TYPE_CHECKING:
    from lightning import Callback


def algorithm_choice(algo: str | type) -> dict[str, Any]:
    if isinstance(algo, str):
        return {"algo": algo}
    if hasattr(type(algo), "training_step"):
        name = type(algo).__name__
        raise UserError(
            f"algo={name}(...) is already instantiated. Pass algo={name} and its arguments as "
            "keywords, or train the object with Lightning's Trainer."
        )
    return {"algo": algorithm_file(algo), "algo._target_": local.path_of(algo)}


def sampler_choice(sampler: Any) -> dict[str, Any]:
    if isinstance(sampler, str):
        return {"sampler": sampler}
    if not callable(sampler) and not hasattr(sampler, "allocate"):
        raise UserError(
            f"sampler={sampler!r:.80} is not a sampler. Pass a Sampler, its class, or one of "
            f"{', '.join(option_names('sampler'))}."
        )
    name = class_of(sampler).__name__
    # The algorithm's class may have the same name.
    name = f"{name}Sampler" if local.names_another(name, sampler) else name
    return {"sampler": local.node(sampler, name)}


def callback_choice(callback: Callback, i: int) -> dict[str, Any]:
    """Returns the settings that add a callback, as the sampler or as `callbacks.custom_{i}`."""
    if hasattr(callback, "allocate"):
        return sampler_choice(callback)
    if not hasattr(callback, "on_exception"):
        raise UserError(
            f"callbacks=[{callback!r}] is not a Lightning callback. Subclass lightning.Callback; "
            "its on_boundary(run, algo) is called after each rollout step."
        )
    return {f"callbacks.custom_{i}": local.node(callback, f"callback_{i}")}


def choose_reward(reward: Any, environment: Any, settings: Collection[str]) -> Any:
    """Returns the reward to use, or None for the default.

    Without a `reward` argument, an environment class's own reward is used if it has one. For an
    environment that is chosen by name, see `rlzoo.config.environment_reward`.
    """
    if not reward:
        return "environment" if has_reward(environment) else None
    names = {name.removeprefix("reward.") for name in settings}
    if callable(reward) and names & SUM_SETTINGS:
        # Only a weighted sum of rewards accepts settings such as `truncated`, so wrap the single
        # function in a list.
        return [reward]
    return reward


def reward_choice(reward: Any, prefix: str = "") -> dict[str, Any]:
    """Returns the settings for a reward: a name in conf/reward, a function, or a list of them.

    Args:
        prefix: a prefix for the names under which objects without an import path are registered.
    """
    if isinstance(reward, str):
        return {"reward": reward}
    if not isinstance(reward, list | tuple):
        return {"reward": local.node(reward, f"{prefix}reward")}
    named = []
    for i, part in enumerate(reward):
        name = getattr(part, "__name__", "")
        name = name if name.isidentifier() else f"reward_{i}"
        is_name = isinstance(part, str)
        named.append(part if is_name else (name, local.node(part, f"{prefix}reward_{i}")))
    return sum_rewards(named)


def tool_choice(tools: Sequence[Any], environment: Any, agent: Any = None) -> dict[str, Any]:
    """Returns the `environment` settings for the arguments `tools`, `environment` and `agent`."""
    if agent is not None:
        check_agent_alone(tools, environment)
        return agent_choice(agent)
    if tools and (not isinstance(tools, Collection) or not all(map(callable, tools))):
        raise UserError(f"tools={tools!r:.80} is not a list of functions. Use tools=[FUNCTION].")
    if isinstance(environment, str):
        chosen: dict[str, Any] = {"environment": environment}
    elif environment is None:
        chosen = {"environment": "tools"} if tools else {}
    else:
        check_environment_class(environment)
        target = local.path_of(environment, "environment")
        chosen = {"environment": "tools", "environment.target": target}
    if tools:
        names = [tool_name(tool).strip("<>") for tool in tools]
        # Rewards and the environment are registered under these names.
        names = [re.sub(r"^(reward(_\d+)?|environment)$", r"\1_tool", name) for name in names]
        chosen["environment.tools"] = [*map(local.path_of, tools, names, strict=True)]
    return chosen


def check_agent_alone(tools: Any, environment: Any) -> None:
    if tools or environment is not None:
        other = "tools" if tools else "environment"
        raise UserError(
            f"agent= and {other}= are both given, but an agent runs its own tools and "
            f"environment. Remove {other}=, and call them in the agent."
        )


def agent_choice(agent: Any) -> dict[str, Any]:
    """Returns the settings for the user's agent program, given as an object or import path."""
    if not isinstance(agent, str):
        check_agent(agent)
        agent = local.path_of(agent, "agent")
    return {"environment": "agent", "environment.target": agent}


def model_choice(model: Any) -> dict[str, Any]:
    """Returns the settings for a model: a name in conf/model, a path or a loaded model.

    For a loaded model, `add_inputs` sets the path later.
    """
    if isinstance(model, str) and model in option_names("model"):
        return {"model": model}
    if isinstance(model, str | os.PathLike):
        return {"model": model_file_for(declared_defaults(model)), "model.path": os.fspath(model)}
    return {"model": model_file_for(defaults_of_config(model.config))}


def data_choice(data: Any) -> dict[str, Any]:
    """Returns the settings for `data=`: a name in conf/data, a path, rows or a mixture.

    For rows and mixtures, the caller completes the settings later.
    """
    if isinstance(data, str) and data in option_names("data"):
        return {"data": data}
    if isinstance(data, str) and data.isidentifier() and not Path(data).exists():
        raise UserError(
            f"data={data!r} is neither a file nor one of {', '.join(option_names('data'))}."
        )
    if isinstance(data, str | os.PathLike):
        return {"data": "file", "data.path": os.fspath(data)}
    return {"data": "mixture" if mixed_sources(data) else "file"}


def mixed_sources(data: Any) -> dict[str, Arguments] | None:
    """Maps data set names to their arguments if `data=` is a mixture; else returns None."""
    if isinstance(data, Source):
        return named_sources([data])
    if isinstance(data, Mapping):
        is_dataset_dict = hasattr(data, "column_names")
        return (
            None if is_dataset_dict or any(map(is_column, data.values())) else named_sources(data)
        )
    if not isinstance(data, list | tuple) or not data:
        return None
    is_mixture = any(isinstance(item, Source) for item in data) or all(map(is_data_set, data))
    return named_sources(data) if is_mixture else None


def is_column(value: Any) -> bool:
    """Returns whether a dict value is a whole data column, as in `Dataset.from_dict`."""
    if not isinstance(value, list | tuple) or not value:
        return False
    return not is_data_set(value) and not all(map(is_data_name, value))


def is_data_set(item: Any) -> bool:
    """Returns whether a list item is a whole data set, and not a row, a prompt or a chat."""
    if isinstance(item, list | tuple):
        return bool(item) and isinstance(item[0], Mapping) and not item[0].keys() & {"role", "from"}
    # A `Dataset` has `column_names`, and a `DataFrame` has `columns`.
    is_table = hasattr(item, "column_names") or hasattr(item, "columns")
    return is_table or is_source(item) or is_data_name(item)


def is_data_name(item: Any) -> bool:
    """Returns whether a list item looks like the name or path of a data set, and not a prompt.

    The data set does not have to exist.
    """
    if not isinstance(item, str):
        return isinstance(item, os.PathLike)
    is_path = re.fullmatch(r"\S+", item) and SUFFIXES.search(item)
    is_on_hub = re.fullmatch(r"[A-Za-z][\w.-]+/[\w.-]+", item)
    exists = os.path.exists(os.path.expanduser(item))
    return bool(is_path or is_on_hub) or item in option_names("data") or exists


def is_source(data: Any) -> bool:
    """Returns whether `data` is a `PromptSource`."""
    return hasattr(data, "template") and callable(getattr(data, "load", None))


def is_rows(data: Any) -> bool:
    """Returns whether `data=` holds the rows themselves, and not a name or a path."""
    return not isinstance(data, str | os.PathLike | None) and not mixed_sources(data)
