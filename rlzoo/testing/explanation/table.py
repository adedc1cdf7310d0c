"""Formats an `Explanation` of an algorithm's gradients as a table.

If a second algorithm is given, the table adds the rows in which that one differs.
"""

import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from rlzoo.errors import shorten
from rlzoo.testing.explanation.examples import CRITIC_VALUE, ENTROPY, LENGTH, PROBABILITY
from rlzoo.testing.explanation.measurements import Block, Curves, Values, are_close

WIDTH = 100  # characters
LABEL_WIDTH = 46
CELL_WIDTH = 9
# Gradients below this value are rounding errors, and print as 0.
NOISE = 2e-6


class Behavior(NamedTuple):
    """One algorithm's measured gradients, which `Explanation` shows as a table and a figure.

    Attributes:
        title: the name of the class with its arguments.
        length_limit: the algorithm's `max_response_tokens`.
        blocks, curves: the content of the table and of the figure. They are empty and None if the
            algorithm cannot be measured.
        notes: sentences on what the table does not show, or on why there is no table.
    """

    title: str
    length_limit: int
    blocks: Sequence[Block]
    curves: Curves | None
    notes: Sequence[str]


def format_values(values: Values, block: Block) -> str:
    """Formats one table row's numbers as right-aligned text.

    A table section (`block`) without columns holds ratios, which get more digits.
    """
    digits = 3 if block.columns else 5
    cells = ["-" if x is None else f"{0 if abs(x) < NOISE else x:.{digits}g}" for x in values]
    return "".join(f" {cell}".rjust(CELL_WIDTH) for cell in cells or ["error"])


def differing_rows(block: Block, other: Block) -> list[str]:
    """Returns the labels of the rows in which two algorithms' table sections differ.

    A difference counts only if it shows in the printed digits and exceeds rounding errors.
    """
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
            paragraphs.append(format_block(block, other_block, other.title))
        else:
            without_effect.append(block.title)
    if without_effect:
        notes.insert(0, f"Omitted because they don't affect any push: {', '.join(without_effect)}.")
    footer = "\n".join(textwrap.fill(note, WIDTH) for note in notes)
    return "\n\n".join(filter(None, [format_header(behavior, other), *paragraphs, footer]))


def format_header(behavior: Behavior, other: Behavior) -> str:
    paragraphs = [
        f"How strongly {behavior.title} raises the log-prob of a token",
        "The numbers are pushes: the negative gradient of the loss with respect to a token's"
        " log-prob, times the number of tokens in the step. GRPO's push is ratio * advantage. Rows"
        " that set the advantage A show the gradient before the loss is averaged over tokens. A"
        " dash marks a response that does not exist or is not trained on.",
        "Brackets show the rewards of one group, and a reward of at least 1 counts as correct. By"
        f" default, a response has reward 1 or 0 and {LENGTH} tokens. A token has probability"
        f" {PROBABILITY} under all models, entropy {ENTROPY:g}, and a critic value of"
        f" {CRITIC_VALUE}. The length limit is {behavior.length_limit}.",
    ]
    if other is not behavior:
        count = sum(map(len, map(differing_rows, behavior.blocks, other.blocks, strict=False)))
        marks = f"A * marks each row that differs from {other.title} ({count} in all)."
        paragraphs.append(marks if count else f"No row differs from {other.title}.")
    return "\n\n".join(textwrap.fill(paragraph, WIDTH) for paragraph in paragraphs)


def format_block(block: Block, other: Block, other_title: str) -> str:
    lines = textwrap.wrap(f"{block.title}: {block.description}", WIDTH)
    if block.columns:
        columns = "".join(f"{x:{CELL_WIDTH}g}" for x in block.columns)
        lines.append(f"{block.axis}:".rjust(LABEL_WIDTH) + columns)
    other_label = shorten(f"    vs. {other_title}", LABEL_WIDTH)
    differing = differing_rows(block, other)
    for label, values in block.rows.items():
        mark = "*" if label in differing else " "
        lines.append(f"{mark} {label}".ljust(LABEL_WIDTH) + format_values(values, block))
        if label in differing:
            lines.append(other_label.ljust(LABEL_WIDTH) + format_values(other.rows[label], other))
    return "\n".join(lines)
