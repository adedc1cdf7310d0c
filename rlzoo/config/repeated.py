"""The settings of a stored run that apply only if the user repeats them (docs/trust.md).

They are its secrets, and the settings that choose a server, an environment variable, or code that
runs outside a sandbox. `rlzoo.config.import_guard.StoredRun` asks for them.
"""

import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from rlzoo.config.secrets import (
    STORED,
    Position,
    dotted,
    positions,
    with_references,
    written_settings,
)
from rlzoo.config.settings import Settings
from rlzoo.config.texts import text
from rlzoo.errors import UserError
from rlzoo.redaction import MASK, has_password, is_masked, is_withheld, without_passwords
from rlzoo.utils.plain_values import leaves

TRUST = "model.trust_remote_code"
# Maps each argument that the user has to repeat to the value that needs no permission.
GUARDED: dict[str, Any] = {
    "trust_remote_code": False,
    "address": None,
    "addresses": [],
    "api_key_variable": None,
    "isolation": "full",
}
# Other commands build only these components of a stored run.
COMPONENTS = ("data", "environment", "reward", "reward_by_source")
# Matches a value that Hydra reads as a text without quotes.
PLAIN_TEXT = re.compile(r"[A-Za-z][\w./:@*+-]*|\$\{oc\.env:\w+\}")


class NotRepeated(UserError):
    """Says what to add to a command, so that it may use some settings of a stored run."""

    @classmethod
    def of(cls, folder: object, settings: Mapping[str, Any]) -> NotRepeated:
        settings = without_passwords(dict(settings))
        keyword = "trust_remote_code=True" if TRUST in settings else f"{STORED}={settings!r}"
        has_mask = any(is_masked(str(value)) for value in settings.values())
        return cls(
            f"The run in {folder} uses {', '.join(settings)}. A stored run can't choose code,"
            " servers or environment variables, and stores no secrets. If you trust it, add this to"
            f" your command: {shlex.join(as_overrides(settings))}\n"
            f"In Python, use rlzoo.load({str(folder)!r}, {keyword})."
            + (f" Replace {MASK} with the password." if has_mask else "")
        )


def is_guarded(name: Any, value: Any) -> bool:
    return name in GUARDED and value not in (None, GUARDED[name])


def argument_name(position: Position) -> str:
    """Returns the last name in a position, which may end with list indices or a dotted key."""
    return next(x for x in reversed(position) if isinstance(x, str)).rpartition(".")[2]


def as_overrides(repeated: Mapping[str, Any]) -> list[str]:
    """Formats repeated settings as arguments for `rlzoo evaluate`, `ask` and `export`."""
    overrides = []
    for key, value in repeated.items():
        is_plain = isinstance(value, str) and PLAIN_TEXT.fullmatch(value)
        written = "true" if value is True else value if is_plain else text(value)
        overrides.append(f"{key if key == TRUST else f'{STORED}.{key}'}={written}")
    return overrides


def parse_repeated(overrides: Iterable[str]) -> dict[str, Any]:
    """Reverses `as_overrides`. Raises a UserError if Hydra cannot read an override."""
    repeated = {}
    for override in overrides:
        try:
            parsed = OverridesParser.create().parse_override(override)
        except HydraException as error:
            key = override.partition("=")[0]
            raise UserError(f"The value of {key} can't be read. Put it in quotes.") from error
        repeated[parsed.key_or_group.removeprefix(f"{STORED}.")] = parsed.value()
    return repeated


def repeated_in_evaluation(cfg: Settings) -> dict[str, Any]:
    """Returns what the settings of `rlzoo evaluate` repeat."""
    stored = written_settings(cfg).get(STORED)
    return dict(leaves(stored) if stored else ()) | {TRUST: cfg.model.trust_remote_code}


def repeated_by_training(cfg: Settings) -> dict[str, Any]:
    """Returns the settings of a training command that it repeats when it opens its own run."""
    return {
        dotted(position): value
        for position, value in positions(with_references(cfg))
        if position[0] in COMPONENTS or dotted(position) == TRUST
        if is_guarded(position[-1], value) or is_withheld(value) or has_password(value)
    }


def check_repeated_arguments(stored: Mapping[str, Any], given: Mapping[str, Any]) -> None:
    """Raises a UserError if `load_from_checkpoint` lacks an argument that the user has to repeat.

    Args:
        stored: the data module's arguments in the checkpoint.
    """
    missing = {
        str(position[0]): stored[position[0]]
        for position, value in positions(stored)
        if position[0] not in given
        if is_guarded(argument_name(position), value) or is_withheld(value)
    }
    if missing:
        raise UserError(
            "A checkpoint can't choose code, servers or environment variables, and stores no"
            " secrets. If you trust it, pass these arguments again:"
            f" load_from_checkpoint(FILE, **{missing!r})."
        )
