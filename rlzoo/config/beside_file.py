"""Lets a `--config` file refer to data files and Python modules in its own folder.

A name is looked up in the working directory first, and then beside the config file. So a project
also runs from outside its folder.
"""

import glob
import os
import re
import sys
from collections.abc import Iterator, Mapping
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from rlzoo.errors import UserError
from rlzoo.models.stored_paths import INPUT_KEY, has_input, map_texts
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.targets import IMPORT_PATH

# Maps each module that was found next to a `--config` file to its folder.
_module_folders: dict[str, str] = {}


def locate_inputs(node: Any, folder: Path) -> Any:
    """Rewrites relative paths in the settings to point into `folder`, the config file's folder.

    A path is rewritten only if it exists in `folder` and not in the working directory.
    """

    def locate(key: str, text: str) -> str:
        if not INPUT_KEY.fullmatch(key):
            return text
        is_option = os.path.isfile(conf_dir() / key.rpartition(".")[2] / f"{text}.yaml")
        if is_option or has_input(Path(), text) or not has_input(folder, text):
            return text
        is_pattern = not os.path.exists(folder / text)
        return str(Path(glob.escape(str(folder)) if is_pattern else folder, text))

    return map_texts(node, locate)


def locate_modules(settings: Mapping[str, Any], file: Path) -> None:
    """Adds a config file's folder to `sys.path` if the settings name a module found only there.

    Raises:
        UserError: this process has taken a module of the same name from beside another file.
    """
    folder = os.path.abspath(file.parent)
    for name in module_names(settings):
        if PathFinder.find_spec(name, [folder]) is None:
            continue
        if other := next((x for x in folders_with_module(name) if x != folder), None):
            raise UserError(
                f"--config {file} refers to the module {name} in its folder, but a different "
                f"module {name} was already imported from {other}. Rename one of them."
            )
        if folder not in sys.path and not is_importable(name):
            _module_folders[name] = folder
            # Insert the folder after the working directory. Other ranks get the same order through
            # PYTHONPATH.
            sys.path.insert(1, folder)


def folders_with_module(name: str) -> list[str]:
    """Returns the config file folders on `sys.path` from which Python may import a module."""

    def has_module(folders: list[str]) -> bool:
        spec = PathFinder.find_spec(name, folders)
        return spec is not None and spec.origin is not None

    added = [folder for folder in sys.path if folder in _module_folders.values()]
    if not added or has_module(sys.path[: sys.path.index(added[0])]):
        return []
    return [x for x in added if x == _module_folders.get(name) or has_module([x])]


def module_names(node: Any) -> Iterator[str]:
    """Yields the top-level module name of each setting that looks like an import path."""
    if isinstance(node, Mapping | list):
        for child in node.values() if isinstance(node, Mapping) else node:
            yield from module_names(child)
    elif isinstance(node, str) and re.fullmatch(IMPORT_PATH, node):
        yield node.partition(".")[0]


def is_importable(name: str) -> bool:
    """Returns whether Python finds a module. A mere folder of that name does not count."""
    if name in sys.modules:
        return True
    spec = find_spec(name)
    return spec is not None and spec.origin is not None


def export_module_folders() -> None:
    """Adds config file folders to PYTHONPATH if the run imports modules from them.

    `locate_modules` finds these folders. The ranks and jobs that a run starts cannot find them,
    because they get the settings without the name of the config file.
    """
    if folders := [folder for folder in _module_folders.values() if folder in sys.path]:
        entries = filter(None, [*folders, os.environ.get("PYTHONPATH")])
        os.environ["PYTHONPATH"] = os.pathsep.join(entries)
