"""Lists and objects that a cell of a data file holds as text."""

import ast
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

from rlzoo.utils.input_limits import OverLimit, load_json


def parse_literal(text: str) -> Any:
    """The value of JSON text, whose numbers keep their digits, or of what pandas writes to CSV.

    Raises:
        ValueError: it is neither; the message is that of JSON. An OverLimit if it is too deep.
    """
    try:
        return load_json(text, parse_float=Decimal, parse_int=Decimal)
    except OverLimit:
        raise
    except ValueError:
        text = re.sub(r"\barray\(|,\s*dtype=\w+\)", "", text)
        if not re.search(r"""['"],\s*['"]""", text):  # an array of numpy has no commas
            text = re.sub(r"""(?<=['"])\s+(?=['"])""", ", ", text)
        # Python's parser has its own limits of nesting, at which it raises the last three.
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            return ast.literal_eval(text)
        raise
