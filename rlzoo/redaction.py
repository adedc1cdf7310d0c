"""Removes secrets from texts before they are stored or shown.

`rlzoo.config.secrets` decides which settings are secret. This module handles the passwords of URLs,
and messages that quote a secret, such as the error of a user's reward.
"""

import logging
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

# The start of a reference to an environment variable.
REFERENCE = "${oc.env:"
# Replaces the password of a URL.
MASK = "***"
INTERPOLATION = r"\$\W?\{[^{}]*\}"
# In both patterns, the second group is the password.
IN_AUTHORITY = re.compile(
    rf"""
    (
        https?://(?=[^\s/:@?'",]+:?@)  # A token may replace the user's name and password.
        | ://(?:{INTERPOLATION}|[^\s/:?\[${{}}])*+:  # The user's name may be an email address.
        (?!(?:\d+|{INTERPOLATION})(?:[/'"]|\?\w+=|,\w+://))  # After a host, this is the port.
    )
    ([^\s@]*+[^\s/]*)  # Database clients accept an unescaped / or @ in a password.
    (?=@(?!sha256:))  # docker://IMAGE:TAG@sha256:DIGEST has no password.
    """,
    re.VERBOSE,
)
IN_QUERY = re.compile(r"""([?&]password=)([^\s&'"]+)""")
PASSWORDS = (IN_AUTHORITY, IN_QUERY)
# Shorter values, such as "1" or "train", would also match ordinary words of a message.
MIN_LENGTH = 8

# Maps the values of secret environment variables to their names. Like the environment itself, it
# belongs to the process.
_variables: dict[str, str] = {}


def without_passwords(value: Any) -> Any:
    """Masks the password of every URL in a text, or in nested lists and dicts."""
    if type(value) is dict:
        return {name: without_passwords(item) for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(without_passwords, value))
    if isinstance(value, str):
        for pattern in PASSWORDS:
            value = pattern.sub(mask_password, value)
    return value


def has_password(value: Any) -> bool:
    if isinstance(value, Mapping | list | tuple):
        return any(map(has_password, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, str) and without_passwords(value) != value


def mask_password(match: re.Match[str]) -> str:
    is_secret = match[2] and not re.fullmatch(INTERPOLATION, match[2])
    return match[1] + MASK if is_secret else match[0]


def is_withheld(value: Any) -> bool:
    """Returns whether a stored value has a reference or a mask in place of a secret."""
    if isinstance(value, Mapping | list | tuple):
        return any(map(is_withheld, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, str) and (is_reference(value) or is_masked(value))


def is_reference(text: str) -> bool:
    # Settings that were read from a run have an invisible character after the dollar sign.
    return REFERENCE.removeprefix("$") in text


def is_masked(text: str) -> bool:
    return any(match[2] == MASK for pattern in PASSWORDS for match in pattern.finditer(text))


def hide_variables(names: Iterable[str]) -> None:
    """Makes `redact` remove the present values of these environment variables."""
    for name in names:
        if len(value := os.environ.get(name, "").strip()) >= MIN_LENGTH:
            _variables[value] = name


def redact(text: str) -> str:
    """Returns a message without the passwords of URLs and the values of secret variables."""
    for value in sorted(_variables, key=len, reverse=True):
        text = text.replace(value, f"<{_variables[value]}>")
    return str(without_passwords(text))


@contextmanager
def redacted_logs() -> Iterator[None]:
    """Redacts the messages and stack traces that any logger gets within the block."""
    previous_factory = logging.getLogRecordFactory()

    def make_redacted(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = previous_factory(*args, **kwargs)
        try:
            message = record.getMessage()
        except TypeError, ValueError, KeyError:
            # The format string does not match its arguments, which the handlers report.
            return record
        if (redacted := redact(message)) != message:
            record.msg, record.args = redacted, None
        if record.exc_info:
            record.exc_text = redact(logging.Formatter().formatException(record.exc_info))
        return record

    logging.setLogRecordFactory(make_redacted)
    try:
        yield
    finally:
        logging.setLogRecordFactory(previous_factory)
