"""Turns the components given to `rlzoo.train`, such as `algo` and `reward`, into settings."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf

from rlzoo.config.algorithm_nodes import nearest_class
from rlzoo.config.choices import (
    algorithm_choice,
    data_choice,
    model_choice,
    reward_choice,
    sampler_choice,
)
from rlzoo.config.class_source import source_arguments
from rlzoo.config.composition import setting_groups, syntax_message
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.group_choices import override_key
from rlzoo.config.python_overrides import split_settings
from rlzoo.config.signatures import signature_of
from rlzoo.errors import UserError


def component_choices(
    algo: Any, sampler: Any, model: Any, data: Any, reward: Any
) -> dict[str, Any]:
    """Converts `train`'s component arguments, such as `algo`, to config settings.

    Arguments that are None are skipped.
    """
    arguments = {
        algorithm_choice: algo,
        sampler_choice: sampler,
        model_choice: model,
        data_choice: data,
        reward_choice: reward,
    }
    chosen: dict[str, Any] = {}
    for choice, value in arguments.items():
        if value is not None:
            chosen |= choice(value)
    return chosen


def check_questions(cfg: DictConfig) -> None:
    """Raises a UserError if a custom environment class is used without `data=`.

    The environment would otherwise run on the default arithmetic data.
    """
    target = OmegaConf.select(cfg, "environment.target")
    if is_agent_node(cfg.get("environment")):
        return
    if target and isinstance(target, str) and cfg.data._target_.endswith("ArithmeticPrompts"):
        raise UserError(
            f"environment={target.rpartition('.')[2]} needs data= with the opening prompt of each"
            " episode and any columns that its reset() accepts. If all episodes start the same way,"
            ' pass data=[{"prompt": "Play the game."}] * 256.'
        )


def split_object_arguments(
    overrides: Sequence[str], chosen: Mapping[str, Any]
) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Turns the overrides for a component that was passed as an object into keywords.

    Its node is set after Hydra has applied the overrides, and would replace their values.

    Returns:
        The remaining overrides, and the keywords.
    """
    _, values = split_settings(chosen)
    nodes = tuple(f"{key}." for key in values if key.startswith(("reward", "sampler")))
    remaining = []
    keywords = {}
    for text in overrides:
        key = override_key(text)
        is_choice = "." not in key
        # The math verifier's settings are dropped with the verifier that the object replaces.
        is_for_verifier = re.match(r"reward\.parts\.accuracy\b(?!\.weight$)", key)
        is_for_node = not is_choice and not is_for_verifier and f"{key}.".startswith(nodes)
        if not is_for_node and not is_class_argument(key, values):
            remaining.append(text)
            continue
        try:
            keywords[key] = OverridesParser.create().parse_override(text).value()
        except HydraException as error:
            raise UserError(syntax_message(text)) from error
    return tuple(remaining), keywords


def is_class_argument(key: str, values: Mapping[str, Any]) -> bool:
    """Returns whether a short or full key is an argument of a given algorithm or sampler class."""
    if key in setting_groups():
        return False
    if "sampler" in values and key in signature_of(values["sampler"]).arguments:
        return True
    if "algo._target_" not in values:
        return False
    path = values["algo._target_"]
    inherited = source_arguments(nearest_class(path))
    name = key.removeprefix("algo.")
    return name in signature_of({"_target_": path}).arguments and name not in inherited
