"""Warns of garbled text in a table, and of columns and dict keys that no prompt uses."""

import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from rlzoo.data.cell_text import filled_columns, is_copied, is_filled, parse_text, texts
from rlzoo.data.chats import IMAGE_PARTS, is_chat
from rlzoo.data.columns import AUTO, PARTS, TEMPLATE_ARGUMENTS, TOOLS, Columns, quoted
from rlzoo.data.image_columns import CELL_KEYS, image_cells
from rlzoo.data.lazy import SYSTEMS
from rlzoo.data.options import detect_options, row_options
from rlzoo.data.tables import InvalidRow, Row
from rlzoo.types import get_cell

log = logging.getLogger(__name__)

# These columns usually belong in the prompt, but are never added to it automatically.
OTHER_PARTS = (
    "history",
    "instructions",
    "examples",
    "background",
    "contexts",
    "passages",
    "paragraphs",
    "document",
    "documents",
    "table",
    "schema",
)
# Columns with these names hold media that rlzoo cannot read.
UNSUPPORTED_MEDIA = ("video", "videos", "audio", "audios")
# These keys of an image dict give its location or its type, so they are not reported as unused.
IMAGE_KEYS = (*CELL_KEYS, "type", "media_type", "mime_type")


def warn_of_unused_parts(
    rows: Sequence[Row], columns: Columns, settings: Columns, table: str
) -> None:
    """Warns if the prompts leave out a column that is named like prompt text, e.g. `context`."""
    used = {column for _, column in columns.names()}
    systems = SYSTEMS if settings.system == AUTO else ()
    for_template = {TOOLS: settings.tools, TEMPLATE_ARGUMENTS: settings.template_arguments}
    detected = [name for name, setting in for_template.items() if setting == AUTO]
    for name in filled_columns([*systems, *detected, *PARTS, *OTHER_PARTS], rows):
        if name not in used and not is_copied(name, columns.question, rows):
            log.warning(
                f"{table}: column {name!r} is not part of the prompts. If the policy needs it, "
                f"add it to column {columns.chat!r}, or combine text columns: "
                f"data.question_column=[{name},COLUMN]."
            )
    for name in filled_columns(UNSUPPORTED_MEDIA, rows):
        if name not in used:
            log.warning(
                f"{table}: column {name!r} is not part of the prompts: video and audio are not"
                " supported."
            )


def warn_of_unused_options(rows: Sequence[Row], columns: Columns, table: str) -> None:
    """Warns if multiple-choice options were detected but are missing from the prompts.

    Detected options are added to a question only if an answer column confirms them.
    """
    names = detect_options(rows)
    if not names or columns.is_prompt or columns.is_raw:
        return
    for row in rows:
        with suppress(InvalidRow):
            cells = {"options": row_options(row, names).texts}
            is_bare = not is_chat(get_cell(row, columns.chat))
            if is_bare and not is_copied("options", columns.question, [{**row, **cells}]):
                log.warning(
                    f"{table}: the options in {quoted(names)} are not part of the prompts, "
                    "because the data has no answer column. Set "
                    f"data.options_column=[{','.join(names)}] to include them, or set it to null "
                    "to omit them."
                )
                return


def is_complete(row: Row, columns: Columns) -> bool:
    """Returns whether a row's question is a complete prompt, to which no options are added."""
    return columns.is_prompt or columns.is_raw or is_chat(get_cell(row, columns.chat))


def warn_of_unlisted_options(rows: Sequence[Row], columns: Columns, table: str) -> None:
    """Warns if the rows have complete prompts, and none of them contains its options."""
    are_listed = []
    for row in rows:
        with suppress(InvalidRow):
            if is_complete(row, columns):
                cells = {"options": row_options(row, columns.options).texts}
                are_listed.append(is_copied("options", columns.question, [{**row, **cells}]))
    if are_listed and not any(are_listed):
        log.warning(
            f"{table}: the options in {quoted(columns.options)} are not part of the prompts, "
            "because chats, complete prompts and raw text are used unchanged. Add the options to "
            f"column {columns.chat!r}, or set data.options_column=null."
        )


# Functions that warn of ignored keys inside a cell's dicts


def unused_keys(row: Row, columns: Columns) -> Iterator[tuple[str, str]]:
    """Finds the dict keys that rlzoo ignores in a row's images and message contents.

    Yields (column, key) pairs. Keys of the messages themselves are not checked, since the chat
    template may read them.
    """
    for name in columns.images:
        for cell in image_cells(get_cell(row, name)):
            yield from ((name, key) for key in other_keys(cell, IMAGE_KEYS))
    for part in content_parts(get_cell(row, columns.chat)):
        known = IMAGE_KEYS if part.get("type") in IMAGE_PARTS else ("type", "text")
        yield from ((columns.chat, key) for key in other_keys(part, known))


def content_parts(cell: Any) -> Iterator[dict[str, Any]]:
    """Yields the content parts (dicts such as `{"type": "text", ...}`) of a chat's messages."""
    if isinstance(cell, str) and "type" in cell and is_chat(cell):
        # A cell that fails to parse may still be valid: joined with other columns, it is plain
        # text.
        with suppress(InvalidRow):
            cell = parse_text(cell, "chat")
    for message in cell if isinstance(cell, list) else ():
        content = message.get("content") if isinstance(message, dict) else None
        if isinstance(content, list):
            yield from (part for part in content if isinstance(part, dict))


def other_keys(cell: Any, known: Sequence[str]) -> Iterator[str]:
    """Yields a dict's keys that have a value and are not in `known`.

    It also searches the dicts nested under the `known` keys.
    """
    for key, value in cell.items() if isinstance(cell, dict) else ():
        if key in known:
            yield from other_keys(value, known)
        elif is_filled(value):
            yield key


def warn_of_unused_keys(keys: Sequence[Sequence[str]], table: str) -> None:
    """Logs one warning per column for the (column, key) pairs from `unused_keys`."""
    for column in dict.fromkeys(column for column, _ in keys):
        log.warning(
            f"{table}: the keys {quoted((key for name, key in keys if name == column))} inside "
            f"column {column!r} have no effect on the prompts: only text and images are read. To "
            "limit the image size, use data.template.max_image_pixels."
        )


# Functions that warn of garbled text

# Only this many characters at each end of a text are searched for garbled text, such as broken
# LaTeX.
NUM_SEARCHED = 2**14
IMAGE_MARKS = r"<image ?\w*>|<\|?vision_start|!\[[^\]]*\]\("
# Maps a regex for garbled text to the warning about that text. Each warning is prefixed with a
# count, such as "12 of the first 200 rows".
DAMAGE = {
    # JSON parses a LaTeX command with a single backslash as an escape: \frac becomes a form feed
    # plus "rac". The same happens to \beta, \theta and \rho.
    r"\x0c(?=rac|orall|lat)|\x08(?=ar\b|eta|egin|inom|oxed|ig|mod)|\r(?=ight|ho\b|angle)"
    r"|\t(?=heta|imes|ext|an\b|au\b|riangle|frac|ilde)|\n(?=eq\b|abla|u\b)": (
        "have LaTeX commands with a missing backslash. In JSON, write \\\\frac"
    ),
    r"[\x00-\x08\x0e-\x1f\x7f]": "have control characters. Remove them",
    r"&(?:lt|gt|amp|nbsp|quot|#\d+);": "have HTML entities. Convert them with html.unescape",
    "Ã[\x80-\xbf\u0152-\u2122]|â€|Â[\xa0-\xbf]": (
        "have UTF-8 text that was decoded as Latin-1. Convert it with "
        "text.encode('cp1252').decode()"
    ),
    IMAGE_MARKS: "refer to an image that is missing from the data. Set data.image_column, or "
    "remove these rows",
}


def ends_of(text: str) -> str:
    """Shortens a long text to its beginning and its end; leaves a short text unchanged."""
    return (
        text if len(text) <= 2 * NUM_SEARCHED else f"{text[:NUM_SEARCHED]} {text[-NUM_SEARCHED:]}"
    )


def warn_of_damage(rows: Sequence[Row], columns: Columns, name: str) -> None:
    """Warns of each kind of damaged text in questions and answers, with a count and an example."""
    names = (*columns.question, *columns.options, *filter(None, [columns.answer]))
    row_texts = [[*map(ends_of, texts([get_cell(row, name) for name in names]))] for row in rows]
    for pattern, description in DAMAGE.items():
        if columns.image and pattern == IMAGE_MARKS:
            continue
        search = re.compile(f".{{0,20}}(?:{pattern}).{{0,20}}", re.DOTALL).search
        examples = [next(filter(None, map(search, cells)), None) for cells in row_texts]
        if matches := [match[0] for match in examples if match]:
            log.warning(
                f"{name}: {len(matches)} of the first {len(rows)} rows {description}. Example:"
                f" {matches[0]!r}"
            )
