"""Finds the settings of each part of a run's reward, by the part's name in the metrics."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from rlzoo.types.sources import source_keys
from rlzoo.utils.values import unescape

# SOURCE_KEY matches the start of a key in the reward of one data source. PART_KEY matches the start
# of a key in a part of any reward.
SOURCE_KEY = re.compile(r"reward_by_source\.(?P<source>[^.]+)(?=\.)")
PART_KEY = re.compile(rf"(?:reward|{SOURCE_KEY.pattern})\.parts\.(?P<part>[^.]+)")


class PartSetting(NamedTuple):
    key: str  # the dotted key under which the part is configured
    weight: float


def part_settings(config: Mapping[str, Any]) -> dict[str, PartSetting]:
    """Returns the reward's parts by their names in metrics and rollout files.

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
        # If the part's key is itself a leaf of the settings, the part was set to null.
        if match and match[0] not in config
    }


def source_prefixes(config: Mapping[str, Any]) -> dict[str, str]:
    """Returns the prefix of the metric columns of each data source that has its own reward.

    The result is keyed by the source's key in the settings.
    """
    keys = (match["source"] for key in config if (match := SOURCE_KEY.match(key)))
    names = {key: unescape(str(config.get(f"data.sources.{key}.name", key))) for key in keys}
    labels = source_keys(names.values())
    return {key: f"{labels[name]}." for key, name in names.items()}
