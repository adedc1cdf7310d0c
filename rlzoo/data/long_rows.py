"""Handles rows and prompts that are too long, as `datamodule.on_too_long` specifies.

A huge text is not fully tokenized if its beginning already exceeds the token limit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rlzoo.data.chat_templates import tokenize
from rlzoo.errors import UserError
from rlzoo.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

# If a text has more characters than this, tokenization may stop once a prefix exceeds the token
# limit.
MAX_COUNTED = 2**20
# For a huge text, a prefix of at least this many characters is tokenized first, to see whether it
# already exceeds the token limit.
FIRST_PART = 2**16
# A safety margin for counting the tokens of a text's prefix. Cutting the text in the middle of a
# word adds fewer tokens than this.
CUT_TOKENS = 1024


class LeadingTokens(tuple[int, ...]):
    """The first tokens of a huge text. They already exceed the limit, so the rest was skipped."""


class PromptTooLong(UserError):
    """Raised for a prompt over the token limit. `naming_row` adds the prompt's file and line."""

    def __init__(self, message: str, prompt: Prompt | None = None) -> None:
        super().__init__(message)
        self.prompt = prompt


def leading_tokens(
    text: str, tokenizer: PreTrainedTokenizerBase, max_tokens: int
) -> LeadingTokens | None:
    """Tokenizes only the start of a huge text, to see whether it exceeds `max_tokens`.

    If so, returns the tokens of that prefix. Returns None if the text may fit.
    """
    size = max(FIRST_PART, 8 * max_tokens)
    while len(text) > max(MAX_COUNTED, 2 * size):
        (token_ids,) = tokenize([text[:size]], tokenizer)
        if len(token_ids) > max_tokens + CUT_TOKENS:
            return LeadingTokens(token_ids)
        size *= 4
    return None


def at_least(token_ids: Sequence[int]) -> str:
    """Returns "at least " for a token count in a message, if the count is partial.

    The count is partial if only a prefix of the text was tokenized.
    """
    return "at least " if isinstance(token_ids, LeadingTokens) else ""


def apply_on_too_long(source: object, on_too_long: str | None) -> None:
    """Tells a file-based prompt source whether to drop rows that exceed the size limits."""
    if hasattr(source, "drop_long_rows"):
        source.drop_long_rows(on_too_long == "drop")


def row_prefix(source: object, prompt: Prompt | None) -> str:
    """Returns "FILE, line N: " to start a message about a prompt; "" if its row is unknown.

    For files other than JSON, it says "row N".
    """
    location = source.locate(prompt) if prompt and hasattr(source, "locate") else None
    return f"{location}: " if location else ""


@contextmanager
def naming_row(source: object) -> Iterator[None]:
    """Catches a PromptTooLong, and raises it again with the prompt's file and line in front."""
    try:
        yield
    except PromptTooLong as error:
        raise UserError(f"{row_prefix(source, error.prompt)}{error}") from None
