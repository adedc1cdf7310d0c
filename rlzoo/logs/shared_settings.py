"""Selects the settings of a run that may be sent to the Hub or to an experiment tracker.

A key that was passed as a literal value cannot be recognized, so the arguments of users' components
are left out. Nothing is imported, since the run may be somebody else's.
"""

from collections.abc import Mapping
from functools import cache
from typing import Any

import yaml

from rlzoo.redaction import without_passwords
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.targets import is_node, is_users_target

# These settings of rlzoo's components hold arguments for a server, a library or another command.
PASSED_ON = ("options", "evaluate")
# rlzoo itself reads the keys that conf/ lists for these groups, whichever class the node names.
READ_BY_RLZOO = {"model": "model", "datamodule": "datamodule", "template": "data/template"}


def shared_settings(settings: Mapping[str, Any], keep_numbers: bool = False) -> dict[str, Any]:
    """Returns stored settings without URL passwords and the arguments of users' components.

    Args:
        keep_numbers: whether to keep the arguments that are numbers or booleans.
    """

    def select(name: str, value: Any) -> Any:
        if isinstance(value, list):
            return [select(name, item) for item in value]
        if not isinstance(value, Mapping):
            return value
        if name in PASSED_ON or (is_node(value) and is_users_target(value["_target_"])):
            listed = listed_keys(READ_BY_RLZOO[name]) if name in READ_BY_RLZOO else ()
            names = {"_target_", "_partial_", "weight", *listed}
            value = {key: x for key, x in value.items() if key in names or is_harmless(x)}
        return {key: select(key, item) for key, item in value.items()}

    def is_harmless(value: Any) -> bool:
        return is_node(value) or (keep_numbers and isinstance(value, int | float | None))

    # A top-level text that the user has added may be the source of an argument.
    known = {x: y for x, y in settings.items() if x in top_level_keys() or is_harmless(y)}
    shared: dict[str, Any] = without_passwords(select("", known))
    return shared


@cache
def listed_keys(group: str) -> frozenset[str]:
    """Returns the keys that the files of a config group set."""
    files = (conf_dir() / group).glob("*.yaml")
    contents = [yaml.safe_load(file.read_text("utf-8")) for file in files]
    # The files of conf/model are merged at the top level, and have their node under its name.
    return frozenset(key for content in contents for key in content.get(group, content))


@cache
def top_level_keys() -> frozenset[str]:
    """Returns the names of rlzoo's config groups and top-level settings, for all commands."""
    groups = (path.name for path in conf_dir().iterdir() if path.is_dir())
    added = ("lr", "critic_lr", "sizes", "reward_by_source")
    return listed_keys(".") | {*groups, *added}
