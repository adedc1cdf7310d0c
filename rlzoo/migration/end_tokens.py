"""Reads from the stored settings of a run where its responses ended."""

from collections.abc import Mapping, MutableMapping
from typing import Any


def recorded_end_of_turn(settings: Mapping[str, Any]) -> str:
    """Returns `datamodule.end_of_turn`. Up to rlzoo 0.11.0, RL runs stopped only at EOS tokens."""
    return str((settings.get("datamodule") or {}).get("end_of_turn") or "eos_token")


def add_end_of_turn(settings: MutableMapping[str, Any]) -> None:
    """Writes `recorded_end_of_turn` into the settings of an RL run that is to be repeated."""
    datamodule = settings.get("datamodule") or {}
    if "responses_per_step" in datamodule:
        datamodule["end_of_turn"] = recorded_end_of_turn(settings)
