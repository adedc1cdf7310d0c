"""Applies `datamodule.on_too_long` to rows and prompts, without tokenizing a huge text whole."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rlzoo.data.chat_templates import tokenize
from rlzoo.errors import UserError
from rlzoo.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MAX_COUNTED = 2**20  # A text with more characters may be tokenized only in part.
FIRST_PART = 2**16  # characters
CUT_TOKENS = 1024  # This is more than the tokens that a cut through a word can add.


class LeadingTokens(tuple[int, ...]):
    """The first tokens of a text, which already exceed its limit."""


class PromptTooLong(UserError):
    """A prompt is over its limit of tokens; `naming_row` adds its file and line."""

    def __init__(self, message: str, prompt: Prompt | None = None) -> None:
        super().__init__(message)
        self.prompt = prompt


def leading_tokens(
    text: str, tokenizer: PreTrainedTokenizerBase, max_tokens: int
) -> LeadingTokens | None:
    """Returns the first tokens of a huge text if they exceed a limit; None if the text may fit."""
    size = max(FIRST_PART, 8 * max_tokens)
    while len(text) > max(MAX_COUNTED, 2 * size):
        (token_ids,) = tokenize([text[:size]], tokenizer)
        if len(token_ids) > max_tokens + CUT_TOKENS:
            return LeadingTokens(token_ids)
        size *= 4
    return None


def at_least(token_ids: Sequence[int]) -> str:
    """Returns the words before a number of tokens that say whether all were counted."""
    return "at least " if isinstance(token_ids, LeadingTokens) else ""


def apply_on_too_long(source: object, on_too_long: str | None) -> None:
    """Tells a source of files whether to leave out the rows that exceed the limits of size."""
    if hasattr(source, "drop_long_rows"):
        source.drop_long_rows(on_too_long == "drop")


def row_prefix(source: object, prompt: Prompt | None) -> str:
    """Returns the file and line of a prompt as the start of a message; empty if it has none."""
    location = source.locate(prompt) if prompt and hasattr(source, "locate") else None
    return f"{location}: " if location else ""


@contextmanager
def naming_row(source: object) -> Iterator[None]:
    """Puts the file and line of a prompt that is too long before its error."""
    try:
        yield
    except PromptTooLong as error:
        raise UserError(f"{row_prefix(source, error.prompt)}{error}") from None
