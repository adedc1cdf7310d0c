"""Reads the command that a translation prints."""

import re
import shlex

from rlzoo.config.translation.message import explain_recipe

REJECTED = "The original error."


def message_for(arguments: str) -> str:
    return explain_recipe(shlex.split(arguments), REJECTED)


def printed_command(message: str) -> list[str]:
    """Returns the arguments of the `rlzoo run` in a message, as a shell splits them."""
    match = re.search(r"^rlzoo run ((?:'[^']*'|\\\n|[^'\n])*)", message, re.MULTILINE)
    assert match, message
    return shlex.split(match[1].replace("\\\n", " "))
