"""Converts numbers with decimal commas in a CSV file, and rejects those that are ambiguous."""

from pathlib import Path

import pyarrow
import pyarrow.compute

from rlzoo.errors import UserError

# Matches a thousands separator: a dot or a space, including no-break and thin spaces.
THOUSANDS = r"[.\s\x{a0}\x{2009}\x{202f}]"
# Matches a number with an optional decimal comma, such as 1.209.600,50.
NUMBER = rf"[+-]?([0-9]{{1,3}}({THOUSANDS}[0-9]{{3}})+|[0-9]+)(,[0-9]+)?"
# Matches the end of a cell, with an optional unit such as " kg".
UNIT = r"\s?[^\s0-9,.]*$"
# Matches numbers that show that their column uses decimal commas: 1,5 and 1.209.600, and also
# 0,125, 1209,500 and 1 209,500, where the comma cannot be a thousands separator.
DECIMAL_COMMA = (
    rf",([0-9]{{1,2}}|[0-9]{{4,}}){UNIT}|\.[0-9]{{3}}(\.|,)"
    r"|^[+-]?0[0-9]*,|[0-9]{4},|[^0-9+-][0-9]{3},"
)
# Matches a number such as 1,125, whose comma could also be a thousands separator.
AMBIGUOUS = rf"^[+-]?[1-9][0-9]{{0,2}},[0-9]{{3}}{UNIT}"


def convert_commas(table: pyarrow.Table, separator: str, path: Path) -> pyarrow.Table:
    """Rewrites 1.209.600,50 as 1209600.50 in the columns of numbers of a semicolon-separated file.

    Raises:
        UserError: a column that is not converted has both decimal commas and an ambiguous number.
    """
    for i, name in enumerate(table.column_names):
        # Trim the cells, since a space may follow each separator.
        column = pyarrow.compute.utf8_trim_whitespace(table[i])
        decimals = matching(matching(column, f"^{NUMBER}{UNIT}"), DECIMAL_COMMA)
        if not len(decimals):
            continue
        if separator == ";" and len(matching(column, f"^{NUMBER}$")) == len(column.drop_null()):
            digits = pyarrow.compute.replace_substring_regex(column, THOUSANDS, "")
            table = table.set_column(i, name, pyarrow.compute.replace_substring(digits, ",", "."))
        elif ambiguous := matching(column, AMBIGUOUS).to_pylist():
            cell = ambiguous[0]
            raise UserError(
                f"{path}, row {column.to_pylist().index(cell) + 1}: {cell} is ambiguous, because "
                f"column {name!r} also has decimal commas, as in {decimals[0]}. Write it as "
                f"{cell.replace(',', '.')} or {cell.replace(',', '')}."
            )
    return table


def matching(cells: pyarrow.ChunkedArray, pattern: str) -> pyarrow.ChunkedArray:
    return cells.filter(pyarrow.compute.match_substring_regex(cells, pattern))
