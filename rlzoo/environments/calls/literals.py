"""Reads a value that is written as JSON, as Python, or with a template's own quotes."""

import json
import re
from typing import Any

from rlzoo.environments.calls.syntax import json_at
from rlzoo.environments.xml_values import UNREADABLE, read_literal

CONSTANTS = {"True": "true", "False": "false", "None": "null"}
QUOTED = r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"""


def literal_at(text: str, start: int, quote: str = "") -> tuple[Any, int]:
    """Returns the value at `start` and its end, or (None, `start`) if none is there.

    Args:
        quote: a marker that the template puts around strings, in which it then escapes nothing.
    """
    value, end = json_at(text, start)
    if end > start:
        return value, end
    try:
        converted, end = as_json(text, start, quote)
        return json.loads(converted), end
    except UNREADABLE:
        return None, start


def as_json(text: str, start: int, quote: str) -> tuple[str, int]:
    """Converts the literal at `start` to JSON; returns that and the literal's end.

    Raises:
        ValueError: the literal does not end, or a separator is missing.
    """
    marked = f"{re.escape(quote)}(?P<marked>.*?){re.escape(quote)}" if quote else "(?P<marked>(?!))"
    token = re.compile(
        rf"\s*+(?:{marked}|(?P<quoted>{QUOTED})|(?P<word>[\w.+-]++)(?!\s*:)|(?P<mark>[][{{}},:]))",
        re.DOTALL,
    )
    bare_key = re.compile(r"""\s*+(?!["'])([^][{},:]*+):""")
    pieces: list[str] = []
    brackets: list[str] = []
    position = start
    while brackets or not pieces:
        takes_key = brackets[-1:] == ["{"] and pieces[-1] in ("{", ",")
        if takes_key and (match := bare_key.match(text, position)):
            key = match[1].strip().removeprefix(quote).removesuffix(quote)
            piece = f"{json.dumps(key)}:"
        elif match := token.match(text, position):
            piece = convert_token(match)
        else:
            raise ValueError("the literal does not end")
        # Stopping here keeps the time linear when a response repeats an unclosed call.
        if pieces and lacks_separator(pieces[-1], piece):
            raise ValueError("a separator is missing")
        pieces.append(piece)
        position = match.end()
        if piece in ("[", "{"):
            brackets.append(piece)
        elif piece in ("]", "}"):
            del brackets[-1:]
    return "".join(pieces), position


def lacks_separator(previous: str, piece: str) -> bool:
    """Returns whether `piece` begins a value directly after the end of another."""
    return not previous.endswith(("[", "{", ",", ":")) and piece not in ("]", "}", ",", ":")


def convert_token(token: re.Match[str]) -> str:
    if token["marked"] is not None:
        return json.dumps(token["marked"])
    if token["quoted"]:
        # A model may break a line inside a string, which neither JSON nor Python allows.
        return json.dumps(read_literal(token["quoted"].replace("\n", "\\n")))
    return token["mark"] or CONSTANTS.get(token["word"], token["word"])
