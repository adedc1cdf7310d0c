"""Formats an `Explanation` as a table: one algorithm's rows, and those in which another differs."""

import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from rlzoo.testing.explanation.examples import LENGTH, PROBABILITY
from rlzoo.testing.explanation.measurements import Block, Curves, Values, are_close

WIDTH = 96  # characters
LABEL_WIDTH = 40
CELL_WIDTH = 9
NOISE = 2e-6  # Smaller gradients are rounding errors, and print as 0.


class Behavior(NamedTuple):
    """The measurements of one algorithm, from which the table and the figure are made.

    Attributes:
        name: the name of the class.
        title: the name of the class with its arguments.
        length_limit: the algorithm's `max_response_tokens`.
        blocks, curves: the content of the table and of the figure. They are empty and None if the
            algorithm cannot be measured.
        notes: sentences on what the table does not show, or on why there is no table.
    """

    name: str
    title: str
    length_limit: int
    blocks: Sequence[Block]
    curves: Curves | None
    notes: Sequence[str]


def format_values(values: Values, block: Block) -> str:
    """Formats the cells of a row. A block without columns holds ratios, which get more digits."""
    digits = 3 if block.columns else 5
    cells = ["-" if x is None else f"{0 if abs(x) < NOISE else x:.{digits}g}" for x in values]
    return "".join(f" {cell}".rjust(CELL_WIDTH) for cell in cells or ["error"])


def differing_rows(block: Block, other: Block) -> list[str]:
    """Returns the labels of the rows that differ visibly, and by more than rounding errors."""
    if not (block.has_effect or other.has_effect):
        return []
    return [
        label
        for label, values in block.rows.items()
        if not are_close(values, other.rows[label])
        if format_values(values, block) != format_values(other.rows[label], other)
    ]


def format_table(behavior: Behavior, beside: Behavior | None) -> str:
    notes = [*behavior.notes, *(beside.notes if beside else ())]
    if not behavior.blocks:
        return "\n".join(textwrap.fill(note, WIDTH) for note in behavior.notes)
    other = beside if beside and beside.blocks else behavior
    paragraphs = []
    without_effect = []
    for block, other_block in zip(behavior.blocks, other.blocks, strict=True):
        if block.has_effect or other_block.has_effect:
            paragraphs.append(format_block(block, other_block, other.name))
        else:
            without_effect.append(block.title)
    if without_effect:
        notes.insert(0, f"No push depends on: {'; '.join(without_effect)}.")
    footer = "\n".join(textwrap.fill(note, WIDTH) for note in notes)
    return "\n\n".join(filter(None, [format_header(behavior, other), *paragraphs, footer]))


def format_header(behavior: Behavior, other: Behavior) -> str:
    title = f"How strongly {behavior.title} raises the log-prob of a token"
    legend = (
        f"The push of GRPO is ratio * advantage. Responses have {LENGTH} tokens of probability"
        f" {PROBABILITY}, and the length limit is {behavior.length_limit}. Rows with A set the"
        " advantage, and leave out the averaging over tokens."
    )
    if other is not behavior:
        count = sum(map(len, map(differing_rows, behavior.blocks, other.blocks)))
        title += f", beside {other.title}"
        legend += f" Rows that differ have a *: {count or 'none'}."
    return f"{textwrap.fill(title, WIDTH)}\n{textwrap.fill(legend, WIDTH)}"


def format_block(block: Block, other: Block, other_name: str) -> str:
    columns = "".join(f"{x:{CELL_WIDTH}g}" for x in block.columns)
    lines = [f"{block.title:{LABEL_WIDTH}}{columns}".rstrip()]
    differing = differing_rows(block, other)
    for label, values in block.rows.items():
        mark = "*" if label in differing else " "
        lines.append(f"{mark} {label}".ljust(LABEL_WIDTH) + format_values(values, block))
        if label in differing:
            name = other_name[: LABEL_WIDTH - 4].rjust(LABEL_WIDTH)
            lines.append(name + format_values(other.rows[label], other))
    return "\n".join(lines)
