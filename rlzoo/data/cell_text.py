"""Converts the cells of a data file to text, and normalizes the numbers in them."""

import numbers
import re
import unicodedata
from collections.abc import Iterator, Sequence
from decimal import Decimal, InvalidOperation
from fractions import Fraction
from typing import Any

import numpy as np

from rlzoo.data.tables import InvalidRow, Row, column_names
from rlzoo.types import get_cell
from rlzoo.types.cells import parse_literal
from rlzoo.utils.input_limits import OverLimit

# A number in the data is refused if it has more than about this many digits when written without an
# exponent.
MAX_DIGITS = 4000

_SCIENTIFIC = re.compile(r"[+-]?([0-9]++\.?[0-9]*+|\.[0-9]++)[eE][+-]?[0-9]+")
_NUMBER = re.compile(r"[+-]?[0-9][0-9.,]*([eE][+-]?[0-9]+)?")
_SURROGATE = re.compile("[\ud800-\udfff]")
# Matches a no-break or thin space that serves as a thousands separator.
_SPACED = re.compile("(?<=[0-9])[\u00a0\u2009\u202f](?=[0-9]{3}(?![0-9]))")


def is_filled(cell: Any) -> bool:
    """Returns whether a cell has content.

    None, white space, empty lists and dicts, and NaN (an empty cell in pandas) count as empty.
    """
    if isinstance(cell, str):
        return bool(cell.strip())
    is_empty = isinstance(cell, list | dict) and not cell
    return cell is not None and not is_empty and bool(cell == cell)


def filled_columns(names: Sequence[str], rows: Sequence[Row]) -> list[str]:
    """Finds the columns listed in `names` that have content in at least one row.

    Column names are matched regardless of case. The result has the order of `names`.
    """
    columns = {column.lower(): column for column in column_names(rows)}
    matches = [columns[name] for name in names if name in columns]
    return [name for name in matches if any(is_filled(get_cell(row, name)) for row in rows)]


def texts(cell: Any) -> Iterator[str]:
    """Yields every string in a cell, including those in nested lists and dicts."""
    if isinstance(cell, str):
        yield cell
    elif isinstance(cell, dict):
        yield from texts([*cell.values()])
    elif isinstance(cell, list):
        for value in cell:
            yield from texts(value)


def is_copied(name: str, question: Sequence[str], rows: Sequence[Row]) -> bool:
    """Returns whether the text of column `name` is already part of the question in every row."""
    for row in rows:
        cells = [get_cell(row, column) for column in question]
        copy = "\n".join([*map(str, cells), *texts(cells)])
        if not all(text in copy for text in texts(get_cell(row, name))):
            return False
    return True


def to_text(value: Any) -> str:
    """Converts a string or number to text. Numbers keep their digits, without an exponent.

    Raises:
        InvalidRow: the value is empty, or is neither text nor a finite number.
    """
    # Some Parquet writers store text as bytes.
    if isinstance(value, bytes):
        try:
            value = value.decode()
        except UnicodeDecodeError as error:
            raise InvalidRow(f"contains bytes that are not valid UTF-8 ({error})") from None
    text = value.strip() if isinstance(value, str) else number_text(value)
    if not text:
        raise InvalidRow("is empty")
    if not text.isascii() and _SURROGATE.search(text):
        raise InvalidRow("contains an unpaired Unicode surrogate, which can't be tokenized")
    return text


def join_lines(value: Any) -> str:
    """Converts a cell to text. The elements of a list become separate lines."""
    if not isinstance(value, list):
        return to_text(value)
    allows_blanks = any(map(is_filled, value))
    return "\n".join("" if allows_blanks and x == "" else to_text(x) for x in to_list(value))


def number_text(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()  # JSON's spelling: true, false
    if isinstance(value, Fraction):
        return str(value)
    if isinstance(value, Decimal | numbers.Real):
        # Convert via str: the float32 0.1 prints as 0.1, but as a float64 it would be
        # 0.10000000149.
        return decimal_text(value if isinstance(value, Decimal) else Decimal(str(value)))
    problem = f"is a {type(value).__name__}, not text or a number"
    if isinstance(value, dict):
        problem += f"; select one of its fields with dot notation: {sorted(map(str, value))}"
    raise InvalidRow(problem)


def decimal_text(number: Decimal) -> str:
    """Formats a number as plain digits, with no exponent and no trailing ".0" or ".00".

    1.5e-05 becomes 0.000015, 27.0 becomes 27, and -0.0 becomes 0. 1.50 stays as it is.
    """
    if not number.is_finite():
        raise InvalidRow(f"is {str(number).lower()}")
    if abs(number.adjusted()) > MAX_DIGITS:
        raise InvalidRow(f"is {number:.3E}, a number with more than {MAX_DIGITS} digits")
    if number == 0:
        return "0"
    text = f"{number:f}"
    integer, _, decimals = text.partition(".")
    return text if decimals.strip("0") else integer


def to_number(value: Any, keeps_floats: bool = False) -> Any:
    """Converts each Decimal in a cell to int or float, and drops duplicate JSON keys.

    Args:
        keeps_floats: whether 2.0 stays a float, as in `json.loads`.
    """
    if isinstance(value, Decimal):
        is_integer = value.is_finite() and value == value.to_integral_value()
        if keeps_floats:
            is_integer = value.as_tuple().exponent == 0
        return int(value) if is_integer and abs(value.adjusted()) < MAX_DIGITS else float(value)
    if isinstance(value, dict):
        return {
            n: to_number(cell, keeps_floats)
            for n, cell in value.items()
            if not isinstance(cell, InvalidRow)
        }
    return [to_number(cell, keeps_floats) for cell in value] if isinstance(value, list) else value


def json_value(value: Any) -> Any:
    """Converts a cell's numbers to the types that `json.loads` would give them.

    A chat template then writes 1.0 as 1.0, not as 1.
    """
    if isinstance(value, InvalidRow):
        raise value
    if isinstance(value, dict):
        return {name: json_value(cell) for name, cell in value.items()}
    if isinstance(value, list):
        return [*map(json_value, value)]
    if isinstance(value, Decimal):
        return int(value) if value.as_tuple().exponent == 0 else float(value)
    return float(str(value)) if isinstance(value, np.floating) else value


def normalize_number(text: str) -> str:
    """Rewrites a number in plain ASCII decimal notation. Any other text is returned unchanged.

    This converts scientific notation, full-width digits, the Unicode minus sign, and no-break
    spaces between thousands.

    A text with raised, lowered or circled digits, such as 10², stays.
    """
    if not text.isascii():
        ascii_text = unicodedata.normalize("NFKC", _SPACED.sub("", text)).replace("\u2212", "-")
        if _NUMBER.fullmatch(ascii_text):
            has_scripts = "No" in map(unicodedata.category, text)
            text = text if has_scripts else ascii_text
    try:
        return decimal_text(Decimal(text)) if _SCIENTIFIC.fullmatch(text) else text
    except InvalidOperation:
        raise InvalidRow(f"is {text:.40}, a number with more than {MAX_DIGITS} digits") from None


def parse_text(text: str, description: str) -> Any:
    """Parses a cell that holds a serialized list or dict, and raises InvalidRow if that fails."""
    try:
        return parse_literal(text)
    except OverLimit as error:
        raise InvalidRow(f"is a {description} stored as a string that {error}") from None
    except ValueError as error:
        raise InvalidRow(
            f"is a {description} stored as a string that is not valid JSON ({error})"
        ) from None


def to_list(value: Any) -> list[Any]:
    """Returns a cell as a non-empty list, parsing it first if it is a JSON string."""
    if isinstance(value, str) and value.lstrip().startswith("["):
        value = parse_text(value, "list")
    if not isinstance(value, list):
        raise InvalidRow(f"is a {type(value).__name__}, not a list")
    if not value:
        raise InvalidRow("is an empty list")
    return value
