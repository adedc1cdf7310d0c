"""Reads the files of conf/ as they are written. Hydra would take a minute to compose them all."""

import functools
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import yaml

from rlzoo.cli.usage import comments_in
from rlzoo.declarations import Effect
from rlzoo.records.effects import Caller
from rlzoo.records.record import make_record
from rlzoo.utils.conf_folder import conf_dir

GROUP_OPTION = re.compile(r"(?:override )?(/?[\w/]+)(?:@.*)?")  # a key in a list of defaults


class ConfigFile(NamedTuple):
    """A file of conf/, with keys as the command line has them."""

    values: dict[str, Any]  # that the file itself sets, by dotted key
    bases: list[str]  # the files of its folder that it includes
    inherited: dict[str, Any]  # from these, and from its choices of subgroups
    comments: dict[str, str]
    choices: dict[str, str]  # that it makes for other groups

    def all_values(self) -> dict[str, Any]:
        return self.inherited | self.values

    def effects(self) -> dict[str, Effect]:
        """The effects that the signatures of its targets declare."""
        settings: dict[str, Any] = {}
        for key, value in self.all_values().items():
            *parents, name = key.split(".")
            node = settings
            for parent in parents:
                node = node.setdefault(parent, {})
            node[name] = value
        return make_record(settings, Caller.EXACT).declared_effects()


def flatten(
    node: Mapping[str, Any], prefix: str, comments: Mapping[str, str]
) -> Iterator[tuple[str, Any]]:
    """The dotted keys with their values. A mapping without explained keys is one value."""
    for name, value in node.items():
        key = f"{prefix}.{name}" if prefix else name
        inner = {text for x, text in comments.items() if x.startswith(f"{key}.")}
        is_explained = bool(inner - {"", comments[key]})
        if isinstance(value, Mapping) and (is_explained or {"_target_", "_partial_"} & {*value}):
            yield from flatten(value, key, comments)
        else:
            yield key, value


@functools.cache
def read_config(name: str) -> ConfigFile:
    """Reads a file such as "train" or "sampler/gvm"."""
    path = conf_dir() / f"{name}.yaml"
    text = path.read_text("utf-8")
    group = name.rpartition("/")[0]
    header = re.match(r"# @package (\S+)", text)
    package = header[1].removeprefix("_global_") if header else group.replace("/", ".")
    node = yaml.safe_load(text) or {}
    inherited: dict[str, Any] = {}
    bases = []
    choices = {}
    for entry in node.pop("defaults", ()):
        if isinstance(entry, Mapping):
            ((option, choice),) = entry.items()
            other = GROUP_OPTION.sub(r"\1", option)
            is_subgroup = bool(group) and not other.startswith("/")
            choices[f"{group}/{other}" if is_subgroup else other.removeprefix("/")] = choice
            if is_subgroup:
                inherited |= read_config(f"{group}/{other}/{choice}").all_values()
        elif (path.parent / f"{entry}.yaml").is_file():
            bases.append(entry)
            inherited |= read_config(f"{group}/{entry}").all_values()
    comments = comments_in(path, package)
    values = dict(flatten(node, package, comments))
    removed = tuple(f"{key}." for key, value in values.items() if value is None)
    inherited = {key: x for key, x in inherited.items() if not key.startswith(removed)}
    return ConfigFile(values, bases, inherited, comments, choices)
