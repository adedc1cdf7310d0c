"""Parses lists and objects that a data file stores as text in one of its columns."""

import ast
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

from rlzoo.utils.input_limits import OverLimit, load_json


def parse_literal(text: str) -> Any:
    """Parses JSON, keeping the digits of its numbers, or a Python literal as pandas writes it.

    Raises:
        ValueError: the text is neither; the message is the JSON parser's. It is an OverLimit if the
            text is nested too deeply.
    """
    try:
        return load_json(text, parse_float=Decimal, parse_int=Decimal)
    except OverLimit:
        raise
    except ValueError:
        text = re.sub(r"\barray\(|,\s*dtype=\w+\)", "", text)
        # Insert commas between the items if there are none, as when NumPy prints an array.
        if not re.search(r"""['"],\s*['"]""", text):
            text = re.sub(r"""(?<=['"])\s+(?=['"])""", ", ", text)
        # Python's parser raises one of the last three errors when the nesting is too deep.
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            return ast.literal_eval(text)
        raise
