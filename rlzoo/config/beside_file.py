"""Finds the inputs and modules that a `--config` file names, if the working directory lacks them.

They are looked for beside that file, so a project also runs from outside its folder.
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

from rlzoo.config.composition import IMPORT_PATH
from rlzoo.config.folder import conf_dir
from rlzoo.errors import UserError

# Matches the full and the short names of the settings that may name a file or folder to read.
INPUT_KEY = re.compile(
    r"(.*\.)?(data|eval|model|reward|tokenizer|init_from|replay|rollouts|image_folder"
    r"|(val_|test_)?path|teacher(\.[^.]+)?)"
)

# Maps the name of each module that was found beside a file to the folder that has it.
_module_folders: dict[str, str] = {}


def locate_inputs(node: Any, folder: Path, key: str = "") -> Any:
    """Returns settings in which each input that only `folder` has is a path into that folder.

    Args:
        key: the dotted name of `node` among all settings.
    """
    if isinstance(node, Mapping):
        prefix = f"{key}." if key else ""
        return {name: locate_inputs(x, folder, f"{prefix}{name}") for name, x in node.items()}
    if isinstance(node, list):
        return [locate_inputs(item, folder, key) for item in node]
    if not isinstance(node, str) or not INPUT_KEY.fullmatch(key):
        return node
    is_option = os.path.isfile(conf_dir() / key.rpartition(".")[2] / f"{node}.yaml")
    if is_option or has_input(Path(), node) or not has_input(folder, node):
        return node
    return str(folder / node)


def has_input(folder: Path, name: str) -> bool:
    """Returns whether a folder has a file or folder of this name, or one that this glob matches."""
    return os.path.exists(folder / name) or any(glob.iglob(name, root_dir=folder, recursive=True))


def locate_modules(settings: Mapping[str, Any], file: Path) -> None:
    """Lets Python import from the folder of a file, if only that has a module of its settings.

    Raises:
        UserError: this process has taken a module of the same name from beside another file.
    """
    folder = os.path.abspath(file.parent)
    for name in module_names(settings):
        if PathFinder.find_spec(name, [folder]) is None:
            continue
        other = _module_folders.get(name, folder)
        if other != folder and other in sys.path:
            raise UserError(
                f"--config {file} names the module {name} beside it, but another file's module"
                f" {name} in {other} is in use. Rename one of them."
            )
        if folder not in sys.path and not is_importable(name):
            _module_folders[name] = folder
            # The folder follows the working directory, as it does with PYTHONPATH on other ranks.
            sys.path.insert(1, folder)


def module_names(node: Any) -> Iterator[str]:
    """Yields the first part of each text in the settings that has the form of an import path."""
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
    """Adds the folders of `locate_modules` to PYTHONPATH, since the ranks and jobs that a run
    starts get its settings without the name of the file."""
    if folders := [folder for folder in _module_folders.values() if folder in sys.path]:
        entries = filter(None, [*folders, os.environ.get("PYTHONPATH")])
        os.environ["PYTHONPATH"] = os.pathsep.join(entries)
