"""Recovers the scientific notation of a reference answer, which the data loader writes out."""

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from rlzoo.utils.plain_values import leaves

# Matches a number such as 3.83e35 that fills a cell, a box, or the line after ####.
_SCIENTIFIC = re.compile(
    r"(?:^|\\boxed\{|####)\s*([-+]?(?:\d+(?:\.\d*)?|\.\d+)[eE][-+]?\d{1,4})\s*(?:\}|$)"
)


def as_written(answer: str, row: Mapping[str, Any]) -> str:
    """Returns `1.87e6` for the answer 1870000 if its row has that spelling, or else the answer."""
    if not re.fullmatch(r"-?\d+(?:\.\d+)?", answer):
        return answer
    cells = (x for _, cell in leaves(row) for x in (cell if isinstance(cell, list) else [cell]))
    spellings = (
        x[1] for cell in cells if isinstance(cell, str) for x in _SCIENTIFIC.finditer(cell)
    )
    return next((text for text in spellings if Decimal(text) == Decimal(answer)), answer)
