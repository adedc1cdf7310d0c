"""Finds the config key and weight of each reward function, given a run's settings."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from rlzoo.types.sources import source_keys
from rlzoo.utils.plain_values import unescape

# Both patterns match the start of a dotted config key. SOURCE_KEY matches
# `reward_by_source.SOURCE`, the reward of one data set. PART_KEY matches one reward function:
# `reward.parts.PART` or `reward_by_source.SOURCE.parts.PART`.
SOURCE_KEY = re.compile(r"reward_by_source\.(?P<source>[^.]+)(?=\.)")
PART_KEY = re.compile(rf"(?:reward|{SOURCE_KEY.pattern})\.parts\.(?P<part>[^.]+)")


class PartSetting(NamedTuple):
    # The dotted config key of this reward function.
    key: str
    weight: float


def part_settings(config: Mapping[str, Any]) -> dict[str, PartSetting]:
    """Maps each reward function's name to its config key and weight.

    The names are those used in metrics and rollout files.

    A name is `PART`, or `SOURCE.PART` for the reward of one data source.

    Args:
        config: the settings by dotted key.
    """
    prefixes = source_prefixes(config)
    matches = (PART_KEY.match(key) for key in config)
    return {
        prefixes.get(match["source"], "") + match["part"]: PartSetting(
            match[0], config.get(f"{match[0]}.weight", 1.0)
        )
        for match in matches
        # Skip a reward function that was set to null. In that case, the flat `config` has the key
        # `reward.parts.NAME` itself, instead of just keys like `reward.parts.NAME.weight`.
        if match and match[0] not in config
    }


def source_prefixes(config: Mapping[str, Any]) -> dict[str, str]:
    """Returns the metric-name prefix for each data set that has its own reward.

    The result is keyed by the source's key in the settings.
    """
    keys = (match["source"] for key in config if (match := SOURCE_KEY.match(key)))
    names = {key: unescape(str(config.get(f"data.sources.{key}.name", key))) for key in keys}
    labels = source_keys(names.values())
    return {key: f"{labels[name]}." for key, name in names.items()}
