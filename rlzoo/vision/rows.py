"""Takes the images out of a row of data, and gives them to its prompt."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import xxhash
from PIL import Image

from rlzoo.data.answers import (
    IMAGE_PARTS,
    has_image_parts,
    is_answer,
    is_chat,
    is_filled,
    parse_text,
)
from rlzoo.data.tables import InvalidRow, Row
from rlzoo.errors import UserError
from rlzoo.types import Prompt, get_cell
from rlzoo.types.images import IMAGE, ImageFile, Images
from rlzoo.vision.files import CELL_KEYS, check_pixels, data_url, find_image, to_bytes

LIST = re.compile(r"\s*\[.*\]\s*", re.DOTALL)  # as text, in a CSV file


def with_images(prompt: Prompt, images: Sequence[Any]) -> Prompt:
    """A prompt with images, for a custom source of prompts.

    Args:
        prompt: its text has `<image>` for each image, or for none: they then come before it.
        images: paths, bytes, data URLs or PIL images.

    Raises:
        UserError: an image cannot be read, or the text marks another number of them.
    """
    try:
        fields = prompt_fields(prompt.question, [find_image(image) for image in images])
    except InvalidRow as problem:
        raise UserError(f"Prompt {prompt.id!r} {problem}.") from None
    return replace(prompt, **fields)


def prompt_fields(question: str, files: Sequence[ImageFile]) -> dict[str, Any]:
    """`Prompt.images` and `Prompt.media_hash`; none without images.

    Raises:
        InvalidRow: the question marks places for images, but not one for each.
    """
    num_marks = question.count(IMAGE)
    if num_marks not in (0, len(files)):
        raise InvalidRow(f"has {num_marks} {IMAGE} in its text, but {len(files)} images")
    if not files:
        return {}
    media_hash = xxhash.xxh3_128_hexdigest(" ".join(file.digest for file in files).encode())
    return {"images": Images(tuple(files)), "media_hash": media_hash}


def take_images(
    row: Row, question: Sequence[str], column: str | None, folders: Sequence[str], may_fetch: bool
) -> tuple[Row, list[ImageFile]]:
    """A row without its images, whose messages have `<image>` in their place; and the images.

    Args:
        question: the columns of the question. Only the last one may be a chat.
        column: with one image or a list of them. Each stands for a mark in the text, or for an
            image part of a message that has no image itself.
        folders, may_fetch: see `find_image`.

    Raises:
        InvalidRow: an image cannot be read, or the text has another number of them.
    """
    cell = None if column is None else get_cell(row, column)
    if isinstance(cell, str) and LIST.fullmatch(cell):
        cell = parse_text(cell, "list of images")
    listed = [x for x in (cell if isinstance(cell, list) else [cell]) if is_image(x)]
    row = row if column is None else without_cell(row, column)
    name = question[-1].removesuffix(".:-1")
    chat = get_cell(row, name)
    if isinstance(chat, str) and is_chat(chat):
        chat = parse_text(chat, "chat")
    cells: list[Any] = []  # for each mark of a chat its image, or None
    if isinstance(chat, list):
        row = with_cell(row, name, [with_marks(message, cells) for message in chat])
        if listed and not cells and any(is_answer(x) and IMAGE in str(x) for x in chat):
            raise misplaced_image("assistant")
    if any(cells):
        if len(listed) != cells.count(None):
            raise InvalidRow(
                f"has {cells.count(None)} places for images in its messages, beside those that are"
                f" there, but {len(listed)} images (data.image_column)"
            )
        listed = [listed.pop(0) if x is None else x for x in cells]
    return row, [find_image(x, folders, may_fetch) for x in listed]


def is_image(cell: Any) -> bool:
    """Whether a cell is not empty. Arrow gives the objects of a column the same keys."""
    return any(map(is_filled, cell.values())) if isinstance(cell, dict) else is_filled(cell)


def with_cell(row: Row, name: str, cell: Any) -> Row:
    """A row with another value in a column, which may be the field of an object."""
    outer, _, inner = name.partition(".")
    if name not in row and isinstance(row.get(outer), dict):
        return row | {outer: with_cell(row[outer], inner, cell)}
    return row | {name: cell}


def without_cell(row: Row, name: str) -> Row:
    """A row without a column, which may be the field of an object."""
    outer, _, inner = name.partition(".")
    if name not in row and isinstance(row.get(outer), dict):
        return row | {outer: without_cell(row[outer], inner)}
    return {key: cell for key, cell in row.items() if key not in (name, outer)}


def with_marks(message: Any, cells: list[Any]) -> Any:
    """A message with `<image>` in place of its image parts. In an answer, `<image>` is text.

    Args:
        cells: gets an entry for each mark: its image, or None if the message does not have it.

    Raises:
        InvalidRow: an answer has an image part.
    """
    if not isinstance(message, dict):
        return message
    if is_answer(message):
        if has_image_parts([message]):
            raise misplaced_image("assistant")
        return message
    key = "content" if "content" in message else "value"  # the latter of ShareGPT
    content = message.get(key)
    if not isinstance(content, list):
        cells += [None] * str(content).count(IMAGE)
        return message
    parts = []
    for part in content:
        if isinstance(part, dict) and part.get("type") in IMAGE_PARTS:
            cells.append(next((part[x] for x in CELL_KEYS if is_image(part.get(x))), None))
            part = {"type": "text", "text": IMAGE}
        elif isinstance(part, dict):
            cells += [None] * str(part.get("text")).count(IMAGE)
        parts.append(part)
    return message | {key: parts}


def misplaced_image(role: str) -> InvalidRow:
    return InvalidRow(f"has an image in a message of {role}; only users have any")


def check_images(prompt: Prompt) -> None:
    """Raises an InvalidRow unless a prompt's images can be decoded, and only users have them."""
    assert prompt.images is not None
    for message in prompt.turns or ():
        if message["role"] != "user" and IMAGE in message["content"]:
            raise misplaced_image(message["role"])
    for file in prompt.images.files:
        check_pixels(file)


def storable(cell: Any) -> Any:
    """A cell of a program's rows with data URLs in place of PIL images, and paths as text."""
    if isinstance(cell, Image.Image):
        return data_url(to_bytes(cell))
    if isinstance(cell, os.PathLike):
        return os.path.abspath(cell)
    if isinstance(cell, Mapping):
        return {key: storable(value) for key, value in cell.items()}
    return [*map(storable, cell)] if isinstance(cell, list | tuple) else cell
