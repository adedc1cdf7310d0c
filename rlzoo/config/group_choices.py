"""Finds the overrides that choose a file of a config group."""

import re
from collections.abc import Iterable, Iterator, Sequence

from rlzoo.utils.conf_folder import conf_dir

# The only config group that is nested in another group.
TEMPLATE = "data/template"


def override_key(override: str) -> str:
    """Returns the key of an override: `algo.lr` for `+algo.lr=1e-6`."""
    return override.lstrip("+").partition("=")[0]


def chosen_groups(overrides: Iterable[str]) -> dict[str, str]:
    """Maps each config group to the last override that selects or deletes it."""
    chosen = {}
    for override in overrides:
        key, sign, value = override.partition("=")
        # A bare word is the argument of a flag, as in `--package algo`.
        if not sign and not key.startswith("~"):
            continue
        group = key.removeprefix("~").replace(".", "/")
        group = TEMPLATE if group == "template" else group
        is_group = re.fullmatch(r"\w[\w/]*", group) and (conf_dir() / group).is_dir()
        # A value in braces, such as `{KEY: VALUE}`, sets individual keys and does not select a
        # config file.
        if is_group and not value.startswith("{"):
            chosen[group] = override
    return chosen


def without_replaced_choices(overrides: Sequence[str]) -> Iterator[str]:
    """Drops each choice that a later one replaces, as a study's variant may do to `common`.

    Hydra keeps the last choice itself, but also the `data.path` that an earlier `data=FILE` sets.
    """
    choices = [{} if line.startswith("~") else chosen_groups([line]) for line in overrides]
    last = {group: i for i, chosen in enumerate(choices) for group in chosen}
    for i, line in enumerate(overrides):
        if all(last[group] == i for group in choices[i]):
            yield line
