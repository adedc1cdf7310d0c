"""Lists and objects that a cell of a data file holds as text."""

import ast
import json
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any


def parse_literal(text: str) -> Any:
    """The value of JSON text, whose numbers keep their digits, or of what pandas writes to CSV.

    Raises:
        ValueError: it is neither; the message is that of JSON.
    """
    try:
        return json.loads(text, parse_float=Decimal, parse_int=Decimal)
    except ValueError:
        text = re.sub(r"\barray\(|,\s*dtype=\w+\)", "", text)
        if not re.search(r"""['"],\s*['"]""", text):  # an array of numpy has no commas
            text = re.sub(r"""(?<=['"])\s+(?=['"])""", ", ", text)
        with suppress(ValueError, SyntaxError, TypeError):
            return ast.literal_eval(text)
        raise
