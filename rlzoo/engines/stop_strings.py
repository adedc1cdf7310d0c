"""Stop strings, which end a response as soon as one of them appears in its text.

All engines search the bytes of the tokens, so they all stop at the same token. A stop string may
begin or end inside a token, and may span tokens that hold only parts of a character. The prompt is
not searched.
"""

import copy
import functools
import json
import logging
import re
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from typing import Self

from transformers import PreTrainedTokenizerBase
from transformers.convert_slow_tokenizer import bytes_to_unicode

from rlzoo.errors import UserError
from rlzoo.models.loading import explain_errors, limits_of, model_file
from rlzoo.models.paths import model_directory
from rlzoo.utils.plain_values import unescape
from rlzoo.utils.weak_cache import weak_cache

log = logging.getLogger(__name__)

# Matches SentencePiece's tokens for single bytes, such as <0x0A>.
BYTE_TOKEN = re.compile(r"<0x([0-9A-F]{2})>")
# A token that holds only a part of a character is decoded to this replacement character.
REPLACEMENT = "\ufffd"
# Matches a literal backslash and "n". It does not match if a lowercase letter follows, since that
# may be a LaTeX command, such as the one for "not equal".
ESCAPED_LINE_BREAK = re.compile(r"\\n(?![a-z])")


class StopStrings:
    """Holds the stop strings, and each token's bytes for finding them in a response."""

    def __init__(self, strings: Sequence[str], tokenizer: PreTrainedTokenizerBase) -> None:
        self.strings = tuple(strings)
        self.patterns = [string.encode() for string in strings]
        self.max_bytes = max(map(len, self.patterns))
        self.token_bytes = token_bytes(tokenizer)

    def __repr__(self) -> str:
        return repr(list(self.strings))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StopStrings) and self.strings == other.strings

    def __hash__(self) -> int:
        return hash(self.strings)

    def end(self, token_ids: Sequence[int]) -> int | None:
        """Counts the tokens up to and including the first stop string; None if none occurs."""
        return StopSearch(self).add(token_ids)

    def __or__(self, other: StopStrings) -> Self:
        """Returns the union of two sets of stop strings, which must share a tokenizer."""
        both = copy.copy(self)
        both.strings = tuple(dict.fromkeys(self.strings + other.strings))
        both.patterns = [string.encode() for string in both.strings]
        both.max_bytes = max(self.max_bytes, other.max_bytes)
        return both


class StopSearch:
    """Searches a growing response for stop strings, keeping only its last few bytes."""

    def __init__(self, stop: StopStrings) -> None:
        self.stop = stop
        self.tail = b""

    def add(self, token_ids: Sequence[int]) -> int | None:
        """Appends tokens, and checks whether they complete a stop string.

        If they do, the result counts the new tokens up to the end of that string.

        The result is None if they complete no stop string.
        """
        # A sampled id may be missing from `token_bytes`, since a model may have more embedding rows
        # than its tokenizer has tokens.
        pieces = [self.stop.token_bytes.get(token, b"") for token in token_ids]
        text = self.tail + b"".join(pieces)
        ends = [text.find(x) + len(x) for x in self.stop.patterns if x in text]
        if not ends:
            self.tail = text[-self.stop.max_bytes :]
            return None
        token_ends = list(accumulate(map(len, pieces), initial=len(self.tail)))
        return bisect_left(token_ends, min(ends))


# Cached, since training and every evaluation suite need the same table.
@weak_cache
def token_bytes(tokenizer: PreTrainedTokenizerBase) -> dict[int, bytes]:
    """Returns the UTF-8 bytes that each token adds to a text, special tokens included."""
    vocabulary = tokenizer.get_vocab()
    # Each token is decoded after the text "a", because decoding may strip a leading space from the
    # first token.
    before = tokenizer.encode("a", add_special_tokens=False)
    rows = [before, *([*before, token] for token in vocabulary.values())]
    prefix, *texts = tokenizer.batch_decode(rows, clean_up_tokenization_spaces=False)
    byte_of = {character: byte for byte, character in bytes_to_unicode().items()}

    def to_bytes(name: str, text: str) -> bytes:
        if REPLACEMENT in text:
            if byte_token := BYTE_TOKEN.fullmatch(name):
                return bytes.fromhex(byte_token[1])
            # In a byte-level BPE vocabulary, each character of a token's string stands for one
            # byte, such as "Ġ" for a space.
            if all(character in byte_of for character in name):
                return bytes(byte_of[character] for character in name)
        return text.removeprefix(prefix).encode()

    pairs = zip(vocabulary.items(), texts, strict=True)
    return {token: to_bytes(name, text) for (name, token), text in pairs}


def make_stop_strings(
    stop: str | Sequence[str] | None, tokenizer: PreTrainedTokenizerBase, path: str | None = None
) -> StopStrings | None:
    """Builds the `StopStrings` for the setting `stop`, or returns None if there are none.

    Args:
        stop: the stop strings. None takes `stop_strings` from the model's generation_config.json.
        path: the model's path. None takes the path from which `load_tokenizer` loaded the
            tokenizer, if it did.

    Raises:
        UserError: a stop string is empty or not a string.
    """
    source = "stop"
    if stop is None:
        limits = limits_of(tokenizer)
        if path is None and limits.vocabulary is None:
            return None
        path = path or limits.path
        source = f"generation_config.json of {path}: stop_strings"
        stop = explain_errors(source, functools.partial(read_stop_strings, path))
    strings = list(stop) if isinstance(stop, Sequence) and not isinstance(stop, str) else [stop]
    if not all(isinstance(string, str) and string for string in strings):
        raise UserError(
            f"{source}={stop!r} must be a list of non-empty strings, such as ['</answer>']. To"
            " disable stop strings, set stop=[]."
        )
    if escaped := [string for string in strings if ESCAPED_LINE_BREAK.search(string)]:
        log.warning(
            f"{source}: {escaped[0]} contains a literal backslash and n, not a newline. For a"
            ' newline, write $\'stop=["\\n"]\' in bash, or "\\n" in a YAML file.'
        )
    return StopStrings([*map(unescape, strings)], tokenizer) if strings else None


def read_stop_strings(path: str) -> str | list[str]:
    file = model_file(model_directory(path), "generation_config.json")
    config = {} if file is None else json.loads(file.read_text("utf-8"))
    return config.get("stop_strings") or []
