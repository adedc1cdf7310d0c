"""Prepares a saved policy for the Hub, without the names of the user's directories."""

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path, PurePath
from tempfile import TemporaryDirectory
from typing import Any

from rlzoo.export.settings import write_settings
from rlzoo.models.adapter_paths import SEPARATOR
from rlzoo.models.paths import SETTINGS
from rlzoo.models.stored_paths import map_texts

# Matches the start of an absolute path with a directory. A prompt such as "/no_think" has none.
ABSOLUTE_PATH = re.compile(r"/[^/\s]+/")


@contextmanager
def folder_to_upload(policy: Path, settings: Mapping[str, Any]) -> Iterator[Path]:
    """Yields a temporary folder with links to the policy's files, and settings of its own.

    The policy's settings keep their paths, since an evaluation finds the training data there.
    """
    with TemporaryDirectory(prefix="rlzoo-upload-") as temporary:
        folder = Path(temporary, "policy")
        ignore = shutil.ignore_patterns(SETTINGS)
        shutil.copytree(policy.absolute(), folder, ignore=ignore, copy_function=os.symlink)
        write_settings(folder, without_directories(settings))
        yield folder


def without_directories(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings in which each absolute path is shortened to `./NAME`.

    A file in the run directory keeps its place within it.
    """
    run_dir = PurePath(str(settings.get("run_dir")))

    def shorten(text: str) -> str:
        if not ABSOLUTE_PATH.match(text):
            return text
        path = PurePath(text)
        directory = run_dir.parent if path.is_relative_to(run_dir) else path.parent
        return f"./{path.relative_to(directory)}"

    def convert(key: str, text: str) -> str:
        # `BASE+ADAPTER` has two paths.
        return SEPARATOR.join(map(shorten, text.split(SEPARATOR)))

    shortened: dict[str, Any] = map_texts(dict(settings), convert)
    return shortened
