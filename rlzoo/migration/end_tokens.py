"""Reads from the stored settings of a run where its responses ended."""

from collections.abc import Mapping
from typing import Any


def recorded_end_of_turn(settings: Mapping[str, Any]) -> str:
    """Returns `datamodule.end_of_turn`. Up to rlzoo 0.11.0, RL runs stopped only at EOS tokens."""
    return str((settings.get("datamodule") or {}).get("end_of_turn") or "eos_token")
