"""Parses lists and objects that a data file stores as text in one of its columns."""

import ast
import re
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any

from rlzoo.utils.input_limits import OverLimit, load_json

# Matches a quoted string. The closing quote is optional, so that a search takes linear time.
STRING = re.compile(r"""'(?:[^'\\]|\\.)*+'?|"(?:[^"\\]|\\.)*+"?""", re.DOTALL)
# Matches a string, as group 1, or the name or dtype in `array([1], dtype=int8)` or `np.int8(1)`.
STRING_OR_TYPE = re.compile(
    rf"({STRING.pattern})|\b(?:array|np\.(?:array|str_|(?:u?int|float)\d+))(?=\()"
    r"|,\s*dtype=[\w'<]+(?=\))",
    re.DOTALL,
)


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
    except InvalidOperation:
        raise OverLimit("has a number whose exponent is too large") from None
    except ValueError:
        # Python's parser raises one of the last three errors when the nesting is too deep.
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            return ast.literal_eval(without_numpy_syntax(text))
        raise


def without_numpy_syntax(text: str) -> str:
    """Rewrites printed NumPy arrays and numbers as Python literals. Strings stay unchanged."""
    text = STRING_OR_TYPE.sub(r"\1", text)
    strings = iter(STRING.findall(text))
    outline = STRING.sub("'", text)
    # NumPy prints an array without commas between its items.
    if not re.search(r"',\s*'", outline):
        outline = re.sub(r"(?<=')\s+(?=')", ",", outline)
    outline = re.sub(r"(?<=[]})])\s+(?=[{(\[])", ",", outline)
    return re.sub("'", lambda _: next(strings), outline)
