"""Prepares a saved policy for the Hub, without the names of the user's directories."""

import glob
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path, PurePath
from tempfile import TemporaryDirectory
from typing import Any

from rlzoo.export.settings import write_settings
from rlzoo.models.paths import SETTINGS
from rlzoo.types.sources import unique_ending

ABSOLUTE_PATH = re.compile(
    r"""
    (?: ^ | (?<=^file://) | (?<=^sqlite:///) | (?<=\+) )  # BASE+ADAPTER has two paths.
    /[^/\s]+/  # A prompt such as "/no_think" has no directory.
    [^+]*
    """,
    re.VERBOSE,
)


@contextmanager
def folder_to_upload(policy: Path, settings: Mapping[str, Any]) -> Iterator[Path]:
    """Yields a temporary folder with links to the model's files, and with these settings."""
    with TemporaryDirectory(prefix="rlzoo-upload-") as temporary:
        folder = Path(temporary, "policy")
        # `rlzoo export` adds a LoRA adapter, which names a local base model by its absolute path.
        # The settings get no link, since writing through it would replace the policy's own.
        ignore = shutil.ignore_patterns("adapter", SETTINGS)
        shutil.copytree(policy.absolute(), folder, ignore=ignore, copy_function=os.symlink)
        write_settings(folder, settings)
        yield folder


def without_directories(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings in which each absolute path is shortened to `./NAME`.

    A path in the run directory keeps its place there. Any other path keeps the directories that
    have wildcards, and those that tell it apart from another input of the same name.
    """
    run_dir = PurePath(str(settings.get("run_dir")))
    paths = {text: PurePath(text) for text in find_paths(settings)}
    inputs = [path for path in paths.values() if not path.is_relative_to(run_dir)]
    short_paths = {}
    for text, path in paths.items():
        first_kept = len(path.parts) - len(unique_ending(path, inputs))
        wildcards = [i for i, part in enumerate(path.parts) if glob.escape(part) != part]
        first_kept = min([first_kept, *wildcards])
        if path.is_relative_to(run_dir):
            first_kept = len(run_dir.parts) - 1
        short_paths[text] = f"./{PurePath(*path.parts[first_kept:])}"
    return {name: replace_paths(value, short_paths) for name, value in settings.items()}


def find_paths(node: Any) -> Iterator[str]:
    if isinstance(node, str):
        yield from ABSOLUTE_PATH.findall(node)
    elif isinstance(node, Mapping | list):
        for item in node.values() if isinstance(node, Mapping) else node:
            yield from find_paths(item)


def replace_paths(node: Any, replacements: Mapping[str, str]) -> Any:
    if isinstance(node, str):
        return ABSOLUTE_PATH.sub(lambda match: replacements[match[0]], node)
    if isinstance(node, Mapping):
        return {name: replace_paths(item, replacements) for name, item in node.items()}
    if isinstance(node, list):
        return [replace_paths(item, replacements) for item in node]
    return node
