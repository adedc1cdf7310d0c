"""Decides whether the answers of multiple-choice data count their options from 0 or from 1."""

from collections.abc import Sequence

from rlzoo.data.answers import ANY
from rlzoo.data.columns import AUTO, Columns
from rlzoo.data.options import count_matches, refuse_guess
from rlzoo.data.tables import NUM_SAMPLED, Row, Table, dict_rows

INDEX_FORMATS = ("index", "index_from_1")


def with_index_format(
    columns: Columns,
    settings: Columns,
    table: Table,
    sample: Sequence[Row],
    name: str,
    known: str | None,
) -> Columns:
    """Checks a detected index format against the whole table, if the sample fits both formats.

    Args:
        known: the index format of another split of the same data, if there is one.

    Raises:
        UserError: no answer is 0, and none is the number of its options.
    """
    is_detected = settings.answer_format in (AUTO, ANY)
    if not is_detected or columns.answer_format != "index" or better_format(columns, sample):
        return columns
    starts = range(0, len(table), NUM_SAMPLED)
    chunks = (dict_rows(table, range(len(table))[i : i + NUM_SAMPLED]) for i in starts)
    formats = (better_format(columns, rows) for rows in chunks)
    if answer_format := next(filter(None, formats), known):
        return columns._replace(answer_format=answer_format)
    refuse_guess(
        f"{name}: the answers in column {columns.answer!r} could count the options from 0 or from"
        " 1. Set data.answer_format=index if 0 is the first option, or"
        " data.answer_format=index_from_1 if 1 is."
    )
    return columns


def better_format(columns: Columns, rows: Sequence[Row]) -> str | None:
    """Returns the index format that fits more rows than the other, or None if neither does."""
    rows = [row for row in rows if columns.fit(row)]
    from_0, from_1 = (
        count_matches(rows, columns.options, columns.answer or "", x) for x in INDEX_FORMATS
    )
    return None if from_0 == from_1 else INDEX_FORMATS[from_1 > from_0]
